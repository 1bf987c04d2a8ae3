//! A graceful stop of wrapper scripts: the trainer saves first, and then their traps run.

use crate::shim::{Scene, until, wait};
use crate::slurm_shim;

/// Writes more than a pipe holds while it saves.
const TRAINER: &str = "
import os, pathlib, signal, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
pathlib.Path('ready').write_text(str(os.getppid()))
while not signals:
    time.sleep(0.02)
time.sleep(0.3)
print('x' * 200_000, flush=True)
with open('order', 'a') as file:
    print('saved', len(signals), file=file)
";

/// A trap that fails if its commands or its output are stopped.
fn trap(signal: &str, word: &str) -> String {
    format!("trap 'sleep 0.2 && echo && echo {word} >>order' {signal}")
}

/// Stops `command`, which starts `script` as `./job`, and returns the order of events.
async fn stop(command: &str, script: &str) -> String {
    let scene = Scene::new(&format!("install source job; {command}"));
    stop_task(scene, script).await
}

async fn stop_task(mut scene: Scene, script: &str) -> String {
    scene.spec.stop_grace_ms = 20_000;
    std::fs::write(scene.path("work/train.py"), TRAINER).unwrap();
    std::fs::write(scene.path("work/source"), script).unwrap();
    let mut handle = scene.spawn().await;
    let shell = scene.number("work/ready").await;
    until(|| trainyard_agent::os::processes::get(shell).filter(|it| it.state == 'S')).await;
    handle.stop();
    let record = wait(&mut handle).await;
    assert!(record.overdue.is_empty(), "{script}: {record:?}");
    scene.read("work/order")
}

#[tokio::test]
async fn the_trap_of_a_script_runs_to_its_end_after_the_trainer_has_saved() {
    for (shell, signal, body) in [
        ("bash", "TERM", "python3 train.py"),
        ("sh", "TERM", "python3 train.py"),
        ("bash", "EXIT", "python3 train.py"),
        ("bash", "EXIT", "while :; do python3 train.py; done"),
        (
            "bash",
            "EXIT",
            "exec > >(: >up; exec tee log); until [ -e up ]; do sleep 0.01; done; sleep 0.2; python3 train.py",
        ),
    ] {
        let script = format!("#!/bin/{shell}\n{}\n{body}", trap(signal, "trap"));
        assert_eq!(stop("./job", &script).await, "saved 1\ntrap\n", "{script}");
    }
}

#[tokio::test]
async fn a_script_without_a_trap_does_not_run_its_next_command() {
    for (command, shell, body) in [
        ("./job", "bash", "python3 train.py"),
        ("./job", "sh", "python3 train.py"),
        ("./job", "bash", "python3 train.py | tee log"),
        ("./job", "bash", "python3 train.py & wait"),
        ("./job", "bash", "output=$(python3 train.py)"),
        ("./job", "sh", "output=$(python3 train.py)"),
        ("./job", "bash", "output=$(python3 train.py 2>&1 >log)"),
        ("./job", "bash", "mapfile lines < <(exec python3 train.py)"),
        ("./job; echo outer >>order", "bash", "python3 train.py"),
        ("timeout 100 ./job", "bash", "python3 train.py"),
    ] {
        let script = format!("#!/bin/{shell}\n{body}\necho finished >>order");
        let order = stop(command, &script).await;
        assert_eq!(order, "saved 1\n", "{command}: {script}");
    }
}

#[tokio::test]
async fn nested_scripts_stop_from_the_inside() {
    let outer = format!("{}; ./job", trap("EXIT", "outer"));
    for body in [
        "python3 train.py",
        "trap 'kill $!; wait' TERM; python3 train.py & wait",
    ] {
        let script = format!("#!/bin/bash\n{}\n{body}", trap("EXIT", "inner"));
        assert_eq!(
            stop(&outer, &script).await,
            "saved 1\ninner\nouter\n",
            "{body}"
        );
    }
}

#[tokio::test]
async fn a_script_keeps_reading_the_output_of_a_trainer_that_saves() {
    for signal in ["EXIT", "TERM"] {
        let trap = trap(signal, "trap");
        let script = format!("#!/bin/bash\n{trap}\noutput=$(python3 train.py)");
        assert_eq!(stop("./job", &script).await, "saved 1\ntrap\n", "{signal}");
    }
}

#[tokio::test]
async fn a_leftover_process_that_holds_a_pipe_does_not_block_the_trap() {
    let trainer = "sh -c 'sleep 100 & exec python3 train.py'";
    for shell in ["bash", "sh"] {
        for body in [format!("{trainer} | tee log"), format!("o=$({trainer})")] {
            let script = format!("#!/bin/{shell}\n{}\n{body}", trap("TERM", "trap"));
            assert_eq!(stop("./job", &script).await, "saved 1\ntrap\n", "{script}");
        }
    }
}

#[tokio::test]
async fn the_filters_of_a_slurm_task_outlive_a_trainer_that_saves() {
    // The pipes hold less than this, so the filters are running when it has been written.
    let trainer = "{ head -c 400000 /dev/zero | tr '\\0' '\\n'; exec python3 train.py; }";
    for body in [
        format!("{trainer} | tee log"),
        format!("{trainer} | cat | tee log"),
        format!("exec > >(exec tee log); {trainer}"),
    ] {
        let scene = slurm_shim::bash("install source job; ./job", |task| task.is_script = true);
        let script = format!("#!/bin/bash\n{body}");
        assert_eq!(stop_task(scene, &script).await, "saved 1\n", "{body}");
    }
}
