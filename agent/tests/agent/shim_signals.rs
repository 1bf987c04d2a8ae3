//! Which processes of a task get a signal that a user sends. The tests with an `EXIT` trap need
//! the sampler, so build the whole workspace.

use crate::shim::{Scene, wait};

async fn exit_code_after_signal(command: &str) -> i32 {
    let mut scene = Scene::new(command);
    scene.spec.signal_file = Some(scene.path("signals"));
    let mut handle = scene.spawn().await;
    scene.number("work/ready").await;
    let file = serde_json::json!({"sent": [[1, libc::SIGUSR1]]});
    std::fs::write(scene.path("signals"), file.to_string()).unwrap();
    handle.control().reload_signals();
    wait(&mut handle).await.exit_code
}

/// The child is busy with its parent's handler, as before an `exec`. It fails if it gets the signal
/// in that time.
const STARTING: &str = "
import os, pathlib, signal, time
signal.signal(signal.SIGUSR1, lambda *_: None)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
end = time.monotonic() + 0.8
if os.fork() == 0:
    pathlib.Path('ready').write_text('1')
    while not signal.sigpending() and time.monotonic() < end:
        pass
    os._exit(time.monotonic() < end)
signal.sigwait([signal.SIGUSR1])
os._exit(os.wait()[1] != 0)
";

#[tokio::test]
async fn a_signal_for_a_process_spares_the_command_that_it_is_starting() {
    let command = format!("exec python3 -c \"{STARTING}\"");
    assert_eq!(exit_code_after_signal(&command).await, 0);
}

#[tokio::test]
async fn a_new_process_that_keeps_a_handler_gets_the_signal() {
    let command = "trap : USR1; (trap 'exit 5' USR1; echo 1 >ready; while :; do :; done); exit $?";
    assert_eq!(exit_code_after_signal(command).await, 5);
}

/// Exits with 5 after the signal.
const TRAINER: &str = "python3 -c \"
import os, pathlib, signal, time
signal.signal(signal.SIGUSR1, lambda *_: os._exit(5))
pathlib.Path('ready').write_text('1')
while True: time.sleep(0.1)\"";

#[tokio::test]
async fn a_script_with_only_an_exit_trap_survives_the_signal() {
    let script = format!("trap : EXIT; {TRAINER}; exit $(($? + 1))");
    let file = format!("cat >job <<'END'\n#!/bin/bash\n{script}\nEND\nchmod +x job; ./job");
    let subshell = format!("trap : USR1; ({script}); exit $?");
    for command in [script, file, subshell] {
        assert_eq!(exit_code_after_signal(&command).await, 6, "{command}");
    }
}

#[tokio::test]
async fn a_script_with_an_exit_trap_gets_a_signal_that_it_traps() {
    let command = "trap : EXIT; trap 'exit 7' USR1; echo 1 >ready; while sleep 0.1; do :; done";
    assert_eq!(exit_code_after_signal(command).await, 7);
}

#[tokio::test]
async fn another_program_that_catches_all_fatal_signals_gets_the_signal() {
    let command = "exec perl -e '$SIG{$_} = sub { exit 8 } for qw(USR1 ILL SYS VTALRM); system q(echo 1 >ready); sleep 1 while 1'";
    assert_eq!(exit_code_after_signal(command).await, 8);
}
