//! Reads the frames of a Python process with py-spy, and hashes them with their variables.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use py_spy::config::LockingStrategy;
use py_spy::{Config, Frame, PythonSpy, StackTrace};
use trainyard_shared::job::samples::{Python, frame};
use trainyard_shared::job::stall::{is_user_frame, library_frames};

use crate::memory::Memory;
use crate::native;
use crate::objects::Objects;

/// The process is not paused, so a read can fail while it runs.
const TRIES: usize = 5;
/// Further reads of a thread that computes, and the time between them.
const FOLLOWING_READS: usize = 32;
const FOLLOWING_PAUSE: Duration = Duration::from_millis(1);
/// Most frames of a thread, and most threads.
const FRAMES_MAX: usize = 256;
const THREADS_MAX: usize = 64;
/// Levels of containers whose items are hashed.
const DEPTH: u8 = 1;
/// The files of the standard library that implement waiting. Their variables are deadlines, which
/// change while nothing happens.
const WAITING: [&str; 7] = [
    "(python/threading.py",
    "(python/queue.py",
    "(python/selectors.py",
    "(python/subprocess.py",
    "(python/multiprocessing/connection.py",
    "(python/multiprocessing/queues.py",
    "(python/multiprocessing/synchronize.py",
];

/// Keeps reading the main thread for at most `following`. Also returns whether another thread
/// [pauses](is_pausing).
///
/// # Errors
/// Why the process cannot be read.
pub(crate) fn read(pid: i32, following: Duration) -> Result<(Python, bool), String> {
    let config = Config {
        blocking: LockingStrategy::NonBlocking,
        dump_locals: 1,
        ..Config::default()
    };
    let mut spy = PythonSpy::new(pid, &config).map_err(|error| format!("{error:#}"))?;
    let mut threads = spy.get_stack_traces();
    for _ in 1..TRIES {
        threads = threads.or_else(|_| spy.get_stack_traces());
    }
    let mut threads = threads.map_err(|error| format!("{error:#}"))?;
    let records: Vec<u64> = threads.iter().map(|thread| thread.thread_id).collect();
    // The main thread is the oldest, which comes last.
    let mut main = threads.pop().ok_or("it runs no Python code")?;
    // Since 3.13, Python adds this frame to a constructor once it has been called a few times.
    main.frames.retain(|frame| frame.filename != "__init__");
    let objects = Objects {
        memory: Memory(pid),
        minor: spy.version.minor,
    };
    let is_known = spy.version.major == 3 && spy.version.minor >= 6;
    let modules = spy.addresses.imports_modules_address as u64;
    let script = is_known
        .then(|| objects.script_variables(modules))
        .flatten();
    let main_state = script.as_ref().map(|script| state(objects, &main, script));
    let mut others = DefaultHasher::new();
    let mut other_is_pausing = false;
    for thread in threads.iter().take(THREADS_MAX) {
        let frames: Vec<String> = thread.frames.iter().take(FRAMES_MAX).map(shown).collect();
        other_is_pausing |= is_pausing(&frames);
        if !awaits_event(&frames) {
            hash_thread(objects, thread, &mut others);
        }
    }
    let script = script.unwrap_or_default();
    let frames: Vec<String> = main.frames.iter().take(FRAMES_MAX).map(shown).collect();
    let python = Python {
        frames,
        main_state,
        other_state: others.finish(),
        native_threads: native::threads(pid, &records),
        rank: rank(objects, &main, &script),
        next_states: main_state.map_or_else(Vec::new, |_| follow(&mut spy, objects, following)),
    };
    Ok((python, other_is_pausing))
}

fn state(objects: Objects, main: &StackTrace, script: &[(u64, u64)]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hash_thread(objects, main, &mut hasher);
    for (_, value) in script {
        objects.hash(*value, DEPTH, &mut hasher);
    }
    hasher.finish()
}

/// The states through which the main thread passes. Single reads would need many samples to show
/// that a loop goes in circles.
fn follow(spy: &mut PythonSpy, objects: Objects, time: Duration) -> Vec<u64> {
    let (started, modules) = (Instant::now(), spy.addresses.imports_modules_address as u64);
    let reads = (0..FOLLOWING_READS).take_while(|_| started.elapsed() < time);
    let states = reads.filter_map(|_| {
        std::thread::sleep(FOLLOWING_PAUSE);
        let main = spy.get_stack_traces().ok()?.pop()?;
        Some(state(objects, &main, &objects.script_variables(modules)?))
    });
    states.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether a thread waits as `Event.wait` and `asyncio.sleep` do. The timeouts of other waits are
/// limits, and not pauses.
pub(crate) fn is_pausing(frames: &[String]) -> bool {
    match library_frames(frames) {
        [_, caller, ..] if caller.contains("(python/asyncio/base_events.py") => true,
        [_, caller] => caller.contains("wait (python/threading.py"),
        _ => false,
    }
}

/// A monitor, such as tqdm's, notes the time whenever its event times out.
fn awaits_event(frames: &[String]) -> bool {
    frames
        .get(1)
        .is_some_and(|caller| caller.contains("wait (python/threading.py"))
}

fn shown(of: &Frame) -> String {
    frame(&of.name, &of.filename, of.line.into())
}

fn hash_thread(objects: Objects, thread: &StackTrace, hasher: &mut DefaultHasher) {
    for frame in thread.frames.iter().take(FRAMES_MAX) {
        let text = shown(frame);
        if WAITING.iter().any(|file| text.contains(file)) {
            continue;
        }
        text.hash(hasher);
        for variable in frame.locals.iter().flatten() {
            let value = variable.addr as u64;
            objects.hash(value, DEPTH, hasher);
            // The objects of libraries are shared with their monitoring threads.
            if variable.name == "self" && is_user_frame(&text) {
                for attribute in objects.attributes(value).unwrap_or_default() {
                    objects.hash(attribute, DEPTH, hasher);
                }
            }
        }
    }
}

/// The variable `rank` of the user's code, or else the number that `torch.multiprocessing.spawn`
/// gave the process.
fn rank(objects: Objects, main: &StackTrace, script: &[(u64, u64)]) -> Option<u32> {
    let local = |name: &str, is_meant: fn(&str) -> bool| {
        let frames = main
            .frames
            .iter()
            .rev()
            .filter(|frame| is_meant(&shown(frame)));
        let mut variables = frames.flat_map(|frame| frame.locals.iter().flatten());
        objects.small_integer(variables.find(|variable| variable.name == name)?.addr as u64)
    };
    let global = || {
        let (_, value) = script
            .iter()
            .find(|(name, _)| objects.is_text(*name, "rank"))?;
        objects.small_integer(*value)
    };
    local("rank", is_user_frame)
        .or_else(|| {
            local("i", |frame| {
                frame.starts_with("_wrap (torch/multiprocessing/spawn.py")
            })
        })
        .or_else(global)
}
