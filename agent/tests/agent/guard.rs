//! Tasks whose shim is killed or stopped while no agent is there.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use trainyard_agent::os::confinement::Confinement;
use trainyard_agent::os::controllers::Controllers;
use trainyard_agent::os::processes;
use trainyard_proto::v1::ResourcesPerNode;

use crate::shim::{Scene, lease, lives, until, wait};

/// A child that has left the task's session and its logs, so that only a cgroup finds it.
pub(super) const HIDDEN: &str = "(setsid sleep 200 >/dev/null 2>&1 & echo $! >child); sleep 200";

/// Sends the shim a signal, and waits for the death of the process in `work/child`.
async fn child_dies(scene: &Scene, signal: Signal) {
    let mut handle = scene.spawn().await;
    let child = scene.number("work/child").await;
    kill(Pid::from_raw(handle.pid()), signal).unwrap();
    until(|| (!lives(child)).then_some(())).await;
    handle.wait().await.unwrap_err();
}

pub(super) fn guard_of(shim: i32) -> Option<i32> {
    let mut all = processes::all().into_iter();
    let guard = all.find(|it| it.parent == shim && it.name.as_str() == "sh" && it.state != 'Z');
    guard.map(|guard| guard.pid)
}

#[tokio::test]
async fn without_cgroups_the_session_and_the_writers_of_the_logs_die_with_the_shim() {
    for child in ["sleep 200 >/dev/null 2>&1", "setsid sleep 200"] {
        let command = format!("{child} & sleep 0.2; echo $! >child; wait");
        child_dies(&Scene::new(&command), Signal::SIGKILL).await;
    }
}

#[tokio::test]
#[ignore = "needs cgroup v2"]
async fn the_cgroup_of_a_task_dies_with_the_shim() {
    let mut scene = Scene::new(HIDDEN);
    scene.spec.group = Confinement::detect().group(&format!("test-guard-{}", std::process::id()));
    assert!(scene.spec.group.is_some(), "needs cgroup v2");
    child_dies(&scene, Signal::SIGKILL).await;
}

#[tokio::test]
#[ignore = "needs cgroup v1"]
async fn with_cgroup_v1_the_group_of_the_job_dies_with_the_shim() {
    let Some(v1 @ Controllers::Separate { pids: Some(_), .. }) = Controllers::detect() else {
        panic!("needs cgroup v1");
    };
    let mut scene = Scene::new(HIDDEN);
    let name = format!("test-guard-{}", std::process::id());
    scene.spec.bounds = v1.bounds(&name, &ResourcesPerNode::default(), 100);
    child_dies(&scene, Signal::SIGKILL).await;
    until(|| std::fs::remove_dir(&scene.spec.bounds[0].group).ok()).await;
}

#[tokio::test]
async fn the_task_of_a_stopped_shim_dies_after_the_lease() {
    let mut scene = Scene::new("sleep 200 & sleep 0.5; echo $! >child; wait");
    lease(&mut scene, Duration::from_secs(3));
    child_dies(&scene, Signal::SIGSTOP).await;
}

#[tokio::test]
async fn the_guard_is_not_called_trainyard_is_replaced_and_ends_with_the_task() {
    let scene = Scene::new("sleep 200");
    let mut handle = scene.spawn().await;
    let first = until(|| guard_of(handle.pid())).await;
    let arguments = std::fs::read_to_string(format!("/proc/{first}/cmdline")).unwrap();
    assert!(!arguments.contains("trainyard"), "{arguments}");
    assert_eq!(processes::get(first).unwrap().session, first);
    kill(Pid::from_raw(first), Signal::SIGKILL).unwrap();
    let second = until(|| guard_of(handle.pid()).filter(|pid| *pid != first)).await;
    handle.stop();
    assert_eq!(wait(&mut handle).await.exit_code, 143);
    assert!(!lives(second));
}
