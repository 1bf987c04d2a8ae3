//! Runs the programs that inspect a job, with a deadline and bounded output. A program of the job's
//! user never runs outside the job.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::time::timeout;
use trainyard_proto::v1::ExecStart;
use trainyard_runtime::daemon::program::{self, Keep};

use crate::attempt::exec::command::ExecCommand;
use crate::attempt::exec::streams::{self, AgentEnds};
use crate::attempt::remote_run::{Remote, RunnerRequest};
use crate::layout::AttemptKey;
use crate::os::user::Credentials;

/// Most bytes of each stream.
const OUTPUT_MAX: u64 = 1 << 20;
/// Where the agent looks for programs in addition to its PATH.
const DIRECTORIES: &str = "/usr/local/bin:/usr/bin:/bin";

/// What a program of the host printed, until it exited or was killed after `time`.
pub(super) async fn output_of(mut command: Command, time: Duration) -> String {
    command
        .env_clear()
        .env("PATH", DIRECTORIES)
        .current_dir("/");
    let finished = program::run(&mut command, time, Keep::First(OUTPUT_MAX as usize)).await;
    finished.map(|finished| finished.stdout).unwrap_or_default()
}

/// Runs a command in the job as `job exec` does: with its user, limits and container. Returns what
/// it printed, if it started.
pub(super) async fn output_in_job(
    remote: &Remote,
    key: &AttemptKey,
    user: &Credentials,
    command: Vec<String>,
    time: Duration,
) -> Option<String> {
    let (ours, streams, held) = streams::open(&ExecStart::default(), user).ok()?;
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
        remote.orders(key)?.send(order).await.ok()?;
        response.await.ok()
    };
    let running = timeout(time, started).await.ok()??.ok()?;
    drop(held);
    let (mut printed, mut errors) = (Vec::new(), Vec::new());
    if let AgentEnds::Pipes(stdout, stderr) = ours {
        let (mut stdout, mut stderr) = (stdout.take(OUTPUT_MAX), stderr.take(OUTPUT_MAX));
        let both = async {
            tokio::join!(
                stdout.read_to_end(&mut printed),
                stderr.read_to_end(&mut errors)
            )
        };
        let _ = timeout(time, both).await;
    }
    running.control.stop();
    Some(String::from_utf8_lossy(&printed).into_owned())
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

/// A trusted program as the job's user, with the one privilege of reading other processes.
/// Containers and Yama require that privilege.
pub(super) fn as_tracer(program: &Path, user: &Credentials) -> Command {
    if !nix::unistd::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.arg(format!("--reuid={}", user.uid));
    command.arg(format!("--regid={}", user.gid));
    let groups: Vec<String> = user.groups.iter().map(u32::to_string).collect();
    command.arg(if groups.is_empty() {
        "--clear-groups".to_owned()
    } else {
        format!("--groups={}", groups.join(","))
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
        assert_eq!(printed.len() as u64, OUTPUT_MAX);
    }
}
