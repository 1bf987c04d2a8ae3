//! The guard that the new tasks of a node share, while no agent reacts.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use trainyard_agent::os::confinement::Confinement;
use trainyard_agent::os::processes;
use trainyard_agent::process::shim::{GuardAddress, Handle, NodeGuard, NodeGuardService};

use crate::guard::{HIDDEN, guard_of};
use crate::shim::{Scene, lives, until, wait};

/// The state directories of a node, and their guard.
struct Node {
    attempts: tempfile::TempDir,
    guard: Option<NodeGuard>,
    address: GuardAddress,
    pid: i32,
}

/// A task with a process that only its cgroup finds.
struct Task {
    scene: Scene,
    handle: Handle,
    child: i32,
}

fn pid_of(address: &GuardAddress) -> i32 {
    let pid = serde_json::to_value(address).unwrap()["pid"].to_string();
    pid.parse().unwrap()
}

impl Node {
    fn new() -> Self {
        let attempts = tempfile::Builder::new().prefix("a b*").tempdir().unwrap();
        let guard = NodeGuard::start(attempts.path().into()).unwrap();
        Self {
            attempts,
            address: guard.address(),
            pid: pid_of(&guard.address()),
            guard: Some(guard),
        }
    }

    async fn start(&self, name: &str) -> Task {
        let mut scene = Scene::new(HIDDEN);
        let group = format!("test-node-guard-{}-{name}", self.pid);
        scene.spec.group = Confinement::detect().group(&group);
        scene.spec.dir = self.attempts.path().join(name).join("tasks/main");
        scene.spec.node_guard = Some(self.address.clone());
        let handle = scene.spawn().await;
        let child = scene.number("work/child").await;
        Task {
            scene,
            handle,
            child,
        }
    }

    /// Starts a task, and suspends its shim before that starts its own guard.
    async fn start_suspended(&self, name: &str) -> Task {
        for number in 0..50 {
            let task = self.start(&format!("{name}-{number}")).await;
            task.signal(Signal::SIGSTOP);
            until(|| processes::get(task.handle.pid()).filter(|shim| shim.state == 'T')).await;
            if guard_of(task.handle.pid()).is_none() {
                return task;
            }
            task.dies_with_its_shim().await;
        }
        panic!("every task had its own guard from the start");
    }
}

impl Task {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.handle.pid()), signal).unwrap();
    }

    async fn dies_with_its_shim(mut self) {
        assert!(lives(self.child));
        self.signal(Signal::SIGKILL);
        until(|| (!lives(self.child)).then_some(())).await;
        self.handle.wait().await.unwrap_err();
    }
}

#[tokio::test]
#[ignore = "needs cgroup v2"]
async fn only_the_task_of_a_dead_shim_is_killed_even_after_the_agent_has_exited() {
    let mut node = Node::new();
    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", node.pid)).unwrap();
    assert!(!arguments.contains("trainyard"), "{arguments}");
    let parent = processes::get(node.pid).unwrap().parent;
    assert_ne!(parent, std::process::id().cast_signed());
    let mut tasks = Vec::new();
    for name in ["a", "b", "c"] {
        tasks.push(node.start_suspended(name).await);
    }
    for task in tasks {
        task.dies_with_its_shim().await;
        node.guard = None;
    }
    until(|| (!lives(node.pid)).then_some(())).await;
}

#[tokio::test]
#[ignore = "needs cgroup v2"]
async fn a_task_that_keeps_running_gets_its_own_guard_and_outlives_that_of_the_node() {
    let mut node = Node::new();
    let (first, mut second) = (node.start("a").await, node.start("b").await);
    node.guard = None;
    until(|| (!lives(node.pid)).then_some(())).await;
    first.dies_with_its_shim().await;
    assert!(lives(second.child));
    second.handle.stop();
    assert_eq!(wait(&mut second.handle).await.exit_code, 143);
    assert!(!second.scene.spec.group.unwrap().exists());
}

#[tokio::test]
#[ignore = "needs cgroup v2"]
async fn without_the_guard_of_the_node_a_task_starts_with_its_own() {
    let node = Node::new();
    kill(Pid::from_raw(node.pid), Signal::SIGKILL).unwrap();
    until(|| (!lives(node.pid)).then_some(())).await;
    node.start("a").await.dies_with_its_shim().await;
}

#[tokio::test]
#[ignore = "needs cgroup v2"]
async fn a_guard_that_the_agent_has_released_takes_no_new_task() {
    let mut node = Node::new();
    let covered = node.start_suspended("a").await;
    node.guard = None;
    let late = node.start("b").await;
    assert!(guard_of(late.handle.pid()).is_some());
    covered.dies_with_its_shim().await;
    late.dies_with_its_shim().await;
}

#[tokio::test]
async fn the_guard_runs_only_while_it_is_requested_and_is_replaced_if_it_is_killed() {
    let attempts = tempfile::tempdir().unwrap();
    let service = NodeGuardService::start(attempts.path().into(), Duration::from_millis(300));
    assert_eq!(service.request(), None);
    let first = pid_of(&until(|| service.request()).await);
    // On a slow host, it may have exited already.
    let _ = kill(Pid::from_raw(first), Signal::SIGKILL);
    let second = until(|| Some(pid_of(&service.request()?)).filter(|pid| *pid != first)).await;
    until(|| (!lives(second)).then_some(())).await;
}
