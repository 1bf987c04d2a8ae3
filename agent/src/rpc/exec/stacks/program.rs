//! Runs the programs that inspect a job, with a deadline and bounded output. A program of the job's user never runs outside the job.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::time::timeout;
use trainyard_proto::v1::ExecStart;
use trainyard_shared::daemon::program::{self, Keep};

use crate::node::host::Host;
use crate::os::user::Credentials;
use crate::rpc::exec::command::ExecCommand;
use crate::rpc::exec::streams::{self, AgentEnds};
use crate::rpc::remote_run::RunnerRequest;
use crate::supervisor::reconcile::AttemptKey;

/// Most bytes of each stream.
const OUTPUT_MAX: u64 = 1 << 20;
/// Where the agent looks for programs in addition to its PATH.
const DIRECTORIES: &str = "/usr/local/bin:/usr/bin:/bin";

/// What a program printed before it exited or was stopped.
#[derive(Debug, Default)]
pub(super) struct Printed {
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Printed {
    fn failure(error: &impl ToString) -> Self {
        Self {
            stdout: String::new(),
            stderr: error.to_string(),
        }
    }

    async fn read(
        stdout: impl AsyncRead + Unpin,
        stderr: impl AsyncRead + Unpin,
        time: Duration,
    ) -> Self {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let (mut stdout, mut stderr) = (stdout.take(OUTPUT_MAX), stderr.take(OUTPUT_MAX));
        let both =
            async { tokio::join!(stdout.read_to_end(&mut out), stderr.read_to_end(&mut err)) };
        if timeout(time, both).await.is_err() {
            err = late(time).into_bytes();
        }
        Self {
            stdout: String::from_utf8_lossy(&out).into_owned(),
            stderr: String::from_utf8_lossy(&err).into_owned(),
        }
    }
}

/// Runs a program of the host, and kills it after `time`.
pub(super) async fn output_of(mut command: Command, time: Duration) -> Printed {
    command
        .env_clear()
        .env("PATH", DIRECTORIES)
        .current_dir("/");
    match program::run(&mut command, time, Keep::First(OUTPUT_MAX as usize)).await {
        Ok(finished) => Printed {
            stdout: finished.stdout,
            stderr: finished
                .status
                .map_or_else(|| late(time), |_| finished.stderr),
        },
        Err(error) => Printed::failure(&error),
    }
}

fn late(time: Duration) -> String {
    format!("no result within {} seconds", time.as_secs())
}

/// Runs a command in the job as `job exec` does: with its user, limits and container.
pub(super) async fn output_in_job(
    host: &Host,
    key: &AttemptKey,
    user: &Credentials,
    command: Vec<String>,
    time: Duration,
) -> Printed {
    let (ours, streams, held) = match streams::open(&ExecStart::default(), user) {
        Ok(opened) => opened,
        Err(error) => return Printed::failure(&error),
    };
    let entry = Box::new(ExecCommand {
        name: format!("stacks-{:012x}", fastrand::u64(..1 << 48)),
        user: "the stack collector".to_owned(),
        command,
        rank: None,
        streams,
    });
    let (entered, response) = oneshot::channel();
    let started = async {
        let order = Box::new(RunnerRequest::Enter { entry, entered });
        host.remote.orders(key)?.send(order).await.ok()?;
        response.await.ok()
    };
    let running = match timeout(time, started).await {
        Ok(Some(Ok(running))) => running,
        Ok(Some(Err(message))) => return Printed::failure(&message),
        Ok(None) | Err(_) => return Printed::failure(&"the job is stopping"),
    };
    drop(held);
    let printed = match ours {
        AgentEnds::Pipes(stdout, stderr) => Printed::read(stdout, stderr, time).await,
        AgentEnds::Terminal(_) => Printed::default(),
    };
    running.control.stop();
    printed
}

/// A program on the agent's PATH that only root or the agent's own user can have put there. Blocks.
pub(super) fn trusted(name: &str) -> Option<PathBuf> {
    let path = format!(
        "{}:{DIRECTORIES}",
        std::env::var("PATH").unwrap_or_default()
    );
    let directories = path.split(':').filter(|it| it.starts_with('/'));
    let mut found = directories.filter_map(|it| Path::new(it).join(name).canonicalize().ok());
    found.find(|program| program.is_file() && is_protected(program))
}

fn is_protected(path: &Path) -> bool {
    let own = nix::unistd::geteuid().as_raw();
    path.ancestors().all(|part| {
        part.metadata().is_ok_and(|it| {
            let is_sticky = it.is_dir() && it.mode() & 0o1000 != 0;
            [0, own].contains(&it.uid()) && (it.mode() & 0o022 == 0 || is_sticky)
        })
    })
}

/// A trusted program as the job's user, with the one privilege of reading other processes. Containers and Yama require that privilege.
pub(super) fn as_tracer(program: &Path, user: &Credentials) -> Command {
    if !nix::unistd::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.arg(format!("--reuid={}", user.uid));
    command.arg(format!("--regid={}", user.gid));
    let groups: Vec<String> = user.groups.iter().map(u32::to_string).collect();
    command.arg(match groups.is_empty() {
        true => "--clear-groups".to_owned(),
        false => format!("--groups={}", groups.join(",")),
    });
    command.args(["--inh-caps=+sys_ptrace", "--ambient-caps=+sys_ptrace"]);
    command.args(["--no-new-privs", "--"]).arg(program);
    command
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_program_that_other_users_can_replace_is_not_trusted() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("py-spy");
        std::fs::write(&program, "").unwrap();
        let allow = |path: &Path, mode| {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap()
        };
        allow(&program, 0o755);
        allow(directory.path(), 0o755);
        assert!(is_protected(&program));
        allow(directory.path(), 0o777);
        assert!(!is_protected(&program));
    }

    #[tokio::test]
    async fn output_is_bounded_in_size_and_time() {
        let printed = output_of(Command::new("yes"), Duration::from_millis(300)).await;
        assert!(printed.stdout.len() as u64 <= OUTPUT_MAX);
        assert!(
            printed.stderr.starts_with("no result"),
            "{}",
            printed.stderr
        );
    }
}
