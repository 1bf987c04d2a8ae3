//! The sampler, on real processes. `TRAINYARD_TEST_PYTHONS` lists other interpreters to try,
//! separated by spaces.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use trainyard_shared::job::samples::{Request, Sample, Sleep, Target, Wait};

/// A process that prints a line whenever it is ready for a sample.
struct Script(Child);

impl Script {
    fn start(python: &str, text: &str) -> Self {
        let mut command = Command::new(python);
        command
            .args(["-u", "-c", text])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut script = Self(command.spawn().unwrap());
        script.wait();
        script
    }

    fn wait(&mut self) {
        let mut output = BufReader::new(self.0.stdout.as_mut().unwrap());
        assert!(output.read_line(&mut String::new()).unwrap() > 0);
    }

    /// Waits until the main thread sleeps.
    fn settle(&self) {
        let stat = || std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap();
        let has_settled = (0..3_000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            stat().contains(") S ")
        });
        assert!(has_settled);
    }

    fn sample(&self) -> Sample {
        let pid = self.0.id().cast_signed();
        let target = Target {
            pid,
            is_python: true,
            busy_threads: vec![pid],
        };
        let request = serde_json::to_string(&Request {
            targets: vec![target],
            ..Request::default()
        })
        .unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_trainyard-sampler"))
            .arg(request)
            .output()
            .unwrap();
        assert!(!String::from_utf8_lossy(&output.stdout).contains("hunter2"));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn state(&self) -> u64 {
        self.settle();
        let sample = self.sample();
        let state = sample.python.as_ref().and_then(|python| python.main_state);
        assert!(state.is_some(), "{sample:?}");
        state.unwrap()
    }

    fn resume(&mut self) {
        writeln!(self.0.stdin.as_mut().unwrap()).unwrap();
        self.wait();
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn pythons() -> Vec<String> {
    let others = std::env::var("TRAINYARD_TEST_PYTHONS").unwrap_or_default();
    ["/usr/bin/python3"]
        .into_iter()
        .chain(others.split_whitespace())
        .map(str::to_owned)
        .collect()
}

/// Each line of input changes one more kind of variable, except the first.
const CHANGES: &str = "
import os
password, count, state, rows = 'hunter2', 1000, {'step': 1000}, []
def once(): os.write(1, b'\\n'); return os.read(0, 1)
class Worker:
    def __init__(self): self.done, self.todo = 1000, [0, 1, 2, 3, 4, 5, 6]
    def run(self, rank):
        global count
        loss, name = 0.5, 'shard-%d' % 10
        while once():
            if steps.due(1): count += 1
            if steps.due(2): state['step'] += 1
            if steps.due(3): rows.append(None)
            if steps.due(4): loss += 1
            if steps.due(5): name = 'shard-%d' % count
            if steps.due(6): self.done += 1
            steps.now += 1
class Steps:
    now = 0
    def due(self, step): return self.now == step
steps = Steps()
Worker().run(3)
";

/// Starts two Python threads and one that only calls `pause`, which it names `native`.
const THREADS: &str = "
import ctypes, os, threading, time
for _ in range(2): threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
libc, before = ctypes.CDLL(None), set(os.listdir('/proc/self/task'))
libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)
for new in set(os.listdir('/proc/self/task')) - before:
    while ') S ' not in open(f'/proc/self/task/{new}/stat').read(): time.sleep(0.01)
    open(f'/proc/self/task/{new}/comm', 'w').write('native')
print(); input()
";

#[test]
fn only_a_thread_without_python_code_is_native() {
    for python in pythons() {
        let script = Script::start(&python, THREADS);
        script.settle();
        let native = script.sample().python.unwrap().native_threads;
        let name = |id| std::fs::read_to_string(format!("/proc/{id}/comm")).unwrap();
        assert_eq!(Vec::from_iter(native.into_iter().map(name)), ["native\n"]);
    }
}

#[test]
fn the_state_changes_with_each_kind_of_variable_and_only_then() {
    for python in pythons() {
        let mut script = Script::start(&python, CHANGES);
        let mut last = script.state();
        let found = script.sample().python.unwrap();
        assert_eq!(
            (found.frames[0].as_str(), found.rank),
            ("once (<string>:4)", Some(3)),
            "{python}"
        );
        for step in 0..7 {
            script.resume();
            let state = script.state();
            assert_eq!(
                std::mem::replace(&mut last, state) != state,
                step > 0,
                "{python}, step {step}"
            );
        }
    }
}

#[test]
fn the_deadlines_of_a_wait_are_no_movement() {
    let waits = "
import queue
never = queue.Queue()
def wait():
    try: never.get(timeout=0.05)
    except queue.Empty: pass
print()
while True: wait()";
    for python in pythons() {
        let script = Script::start(&python, waits);
        let states: std::collections::BTreeSet<u64> = (0..8).map(|_| script.state()).collect();
        // A sample may fall between two waits.
        assert!(states.len() < 5, "{python}: {states:?}");
    }
}

#[test]
fn a_sleep_has_a_length() {
    let sleeps = [
        "import time; print(); time.sleep(500)",
        "import threading; print(); threading.Event().wait(500)",
        "import asyncio; loop = asyncio.new_event_loop(); print(); loop.run_until_complete(asyncio.sleep(500))",
    ];
    for (python, text) in pythons()
        .iter()
        .flat_map(|python| sleeps.map(|text| (python, text)))
    {
        let script = Script::start(python, text);
        script.settle();
        let sleep = script.sample().sleep;
        assert!(
            matches!(
                sleep,
                Some(Sleep::Length(400_000..=500_001) | Sleep::Remaining(400_000..=500_001))
            ),
            "{python}, {text}: {sleep:?}"
        );
    }
}

#[test]
fn a_thread_spins_only_in_a_library_that_waits_and_runs_on_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("spin.c");
    std::fs::write(
        &source,
        "#include <unistd.h>\nvoid spin(void) { write(1, \"\\n\", 1); for (;;); }",
    )
    .unwrap();
    for (name, place) in [
        ("libcuda.so.1", Some("the GPU driver")),
        ("libblas.so", None),
    ] {
        let library = directory.path().join(name);
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-w", "-o"])
            .args([&library, &source])
            .status();
        assert!(built.unwrap().success());
        let script = Script::start(
            "/usr/bin/python3",
            &format!("import ctypes; ctypes.CDLL({library:?}).spin()"),
        );
        // It may not have left `write` yet.
        script.sample();
        assert_eq!(
            script.sample().spinning.values().next().map(String::as_str),
            place
        );
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", script.0.id())).unwrap();
        assert!(stat.contains(") R "), "{stat}");
    }
}

#[test]
fn a_limit_on_a_wait_is_no_sleep() {
    for text in [
        "import threading; print(); threading.Event().wait()",
        "import queue; print(); queue.Queue().get(timeout=500)",
        "import asyncio; loop = asyncio.new_event_loop(); print(); loop.run_forever()",
    ] {
        let script = Script::start("/usr/bin/python3", text);
        script.settle();
        assert_eq!(script.sample().sleep, None, "{text}");
    }
}

#[test]
fn the_pause_of_a_worker_thread_is_a_sleep() {
    for pause in [
        "threading.Event().wait(500)",
        "asyncio.run(asyncio.sleep(500))",
    ] {
        let text = format!(
            "import asyncio, threading; worker = threading.Thread(target=lambda: {pause}); worker.start(); print(); worker.join()"
        );
        let script = Script::start("/usr/bin/python3", &text);
        let is_long = |sleep| {
            matches!(
                sleep,
                Sleep::Length(300_000..) | Sleep::Remaining(300_000..)
            )
        };
        assert!(
            (0..100).any(|_| script.sample().other_sleeps.into_values().any(is_long)),
            "{pause}"
        );
    }
}

#[test]
fn the_bytes_of_a_connection_are_counted() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    let sender = std::thread::spawn(move || {
        let (mut link, _) = server.accept().unwrap();
        link.write_all(&[0; 50_000]).unwrap();
        link
    });
    let text = format!(
        "import socket; link = socket.create_connection(('127.0.0.1', {port})); link.recv(50000, socket.MSG_WAITALL); print(); input()"
    );
    let script = Script::start("/usr/bin/python3", &text);
    let bytes: Vec<u64> = script.sample().connections.into_values().collect();
    assert!(matches!(bytes[..], [50_000..50_010]), "{bytes:?}");
    sender.join().unwrap();
}

#[test]
fn the_sleep_of_another_thread_is_read() {
    let text = "import threading, time; threading.Thread(target=time.sleep, args=[500]).start(); print(); input()";
    for python in pythons() {
        let script = Script::start(&python, text);
        let sleep = (0..100).find_map(|_| script.sample().other_sleeps.into_values().next());
        assert!(
            matches!(
                sleep,
                Some(Sleep::Length(400_000..=500_000) | Sleep::Remaining(400_000..=500_000))
            ),
            "{python}: {sleep:?}"
        );
    }
}

#[test]
fn a_blocked_thread_shows_whether_it_may_wait_for_something_outside() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let outside = format!(
        "create_connection(('127.0.0.1', {}), 500).recv(1)",
        server.local_addr().unwrap().port()
    );
    for (wait, is_inside) in [
        ("threading.Event().wait()", true),
        ("threading.Event().wait(500)", true),
        ("os.read(os.pipe()[0], 1)", true),
        ("link.recv(1)", true),
        ("link.settimeout(500); link.recv(1)", true),
        (&outside, false),
        ("own.accept()", false),
        (
            "file = tempfile.TemporaryFile(); fcntl.flock(file, 2); fcntl.flock(open(f'/dev/fd/{file.fileno()}'), 2)",
            false,
        ),
    ] {
        let text = format!(
            "import fcntl, os, tempfile, threading\nfrom socket import *\nown = create_server(('127.0.0.1', 0))\n\
             link = create_connection(own.getsockname()); peer = own.accept(); print(); {wait}"
        );
        let script = Script::start("/usr/bin/python3", &text);
        script.settle();
        let sample = script.sample();
        let found = match &sample.waits[&sample.pid] {
            Wait::Sockets(ends) => ends.iter().all(|end| sample.sockets.contains(end)),
            other => *other != Wait::Outside,
        };
        assert_eq!(found, is_inside, "{wait}: {sample:?}");
    }
}
