//! Signals that users send while a task is starting processes.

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
