//! Runs an administrator's command on the host itself, as the agent's user and outside any job.

use tokio::sync::oneshot;
use trainyard_runtime::daemon::spawn;

use crate::attempt::exec::command::{ExecCommand, GRACE_MS, RunningCommand};
use crate::isolation::sandbox::Sandbox;
use crate::launch;
use crate::node::host::Host;
use crate::os::removal::remove_tree;
use crate::os::user::Credentials;
use crate::process::shim::{self, COPY_DEADLINE_MS, KILL_DEADLINE_MS, Stream, TaskSpec};

pub(crate) async fn enter(host: &Host, entry: ExecCommand) -> Result<RunningCommand, String> {
    let home = host.facts.root_user.home.clone();
    let stream = || Stream {
        spool: Default::default(),
        share: None,
    };
    let mut spec = TaskSpec {
        umask: None,
        dir: host.dirs.visits().join(&entry.name),
        argv: launch::words(entry.command),
        env: host.facts.root_environment(),
        cwd: home.unwrap_or_else(|| "/".into()).into(),
        container: None,
        user: Credentials::own(),
        copy_as: Credentials::own(),
        input: false,
        sandbox: Sandbox::default(),
        lingers: false,
        has_logs: false,
        masked: Vec::new(),
        detaches: false,
        has_ranks: false,
        is_killed_first: false,
        default_interface: None,
        terminal: None,
        slurm: None,
        attendant: None,
        stdout: stream(),
        stderr: stream(),
        group: host
            .confinement
            .group(&format!("{}.{}", host.node, entry.name)),
        node_guard: None,
        bounds: Vec::new(),
        // An administrator may be here because the schedulers are not reached.
        lease_file: None,
        attempt: 1,
        binding: None,
        stop_signal: None,
        warning: None,
        signal_file: None,
        stop_grace_ms: GRACE_MS,
        copy_deadline_ms: COPY_DEADLINE_MS,
        kill_deadline_ms: KILL_DEADLINE_MS,
        name: entry.name,
    };
    entry.streams.lead(&mut spec);
    #[allow(clippy::disallowed_methods)] // Not a task of an attempt.
    let spawned = shim::spawn(host.helper.program(), &spec).await;
    let dir = spec.dir;
    let mut handle = spawned.map_err(|error| {
        let _ = remove_tree(&dir);
        error.to_string()
    })?;
    let (sender, ended) = oneshot::channel();
    let entered = RunningCommand {
        control: handle.control(),
        pids: handle.task_pid().map(|first| (handle.pid(), first)),
        dir: dir.clone(),
        ended,
    };
    spawn::spawn(async move {
        let end = handle.wait().await;
        let _ = remove_tree(&dir);
        let _ = sender.send(end);
    });
    Ok(entered)
}

/// Removes the directories of commands that stopped with the previous agent.
pub(crate) fn remove_left(host: &Host) {
    let _ = remove_tree(&host.dirs.visits());
}
