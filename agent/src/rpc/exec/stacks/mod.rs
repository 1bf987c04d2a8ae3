//! Collects the stacks of an attempt's ranks on this node, triggers PyTorch's flight recorder, and stores the schedulers' report.
//!
//! A Python stack comes from the host's py-spy, or else from the job's own, which runs inside the job. Without either, the kernel's wait
//! channel stands in. Stacks have function names and lines, but no values of variables, which may be secret.

mod program;
mod ranks;

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout, timeout_at};
use trainyard_proto::v1::{NodeStacks, RankProcess, StackGroup};
use trainyard_shared::job::stall::stacks_file;
use trainyard_shared::text::escape;

use crate::node::host::Host;
use crate::node::progress::{Monitors, job_processes};
use crate::os::user::Credentials;
use crate::process::job_files::JobFiles;
use crate::supervisor::reconcile::AttemptKey;
use program::Printed;
use ranks::Member;

/// Time for all Python stacks of a node, and for one run of a program.
const STACKS_TIME: Duration = Duration::from_secs(10);
const PROGRAM_TIME: Duration = Duration::from_secs(5);
/// Time for copying the report to the job's storage.
const COPY_TIME: Duration = Duration::from_secs(3);
/// Ranks that are inspected at the same time.
const AT_ONCE: usize = 8;
/// Most frames of a stack, and bytes of a frame.
const FRAMES_MAX: usize = 64;
const FRAME_BYTES: usize = 240;
/// Runs the job's own py-spy on process `$1`. It may be beside an interpreter that is not on the PATH.
const OWN_PY_SPY: &str = r#"IFS= read -rd '' python <"/proc/$1/cmdline"; PATH=$PATH:${python%/*}
command -v py-spy >/dev/null || { echo 'it is not installed' >&2; exit 1; }
exec py-spy dump --nonblocking --json --pid "$1""#;
/// Writes to the flight recorder's pipes below the prefix `$1`, and gives the ranks time to write their dumps.
const TRIGGER_DUMP: &str = r#"for pipe in "$1"*.pipe; do [ -p "$pipe" ] && echo 1 1<>"$pipe" && found=1; done
[ -z "$found" ] || sleep 3"#;

/// What the inspection of one attempt needs.
struct Inspection {
    host: Arc<Host>,
    key: AttemptKey,
    user: Credentials,
    py_spy: Option<PathBuf>,
}

/// The stacks of this node's ranks.
pub(super) async fn collect(
    host: &Arc<Host>,
    monitors: &Monitors,
    key: AttemptKey,
    user: Credentials,
) -> NodeStacks {
    let state_dir = host.dirs.state_dir(&key.uid, key.attempt);
    let found = spawn_blocking(move || (job_processes(&state_dir).0, program::trusted("py-spy")));
    let (processes, py_spy) = found.await.unwrap_or_default();
    let members = ranks::find(processes).await;
    let host = Arc::clone(host);
    let inspection = Arc::new(Inspection {
        host,
        key,
        user,
        py_spy,
    });
    let mut python = vec![Err("it ran out of time".to_owned()); members.len()];
    let mut waiting = members.iter().enumerate().filter(|(_, it)| it.is_python);
    let (mut running, deadline) = (JoinSet::new(), Instant::now() + STACKS_TIME);
    loop {
        while running.len() < AT_ONCE
            && let Some((index, member)) = waiting.next()
        {
            let (inspection, pid) = (Arc::clone(&inspection), member.process.pid);
            running.spawn(async move { (index, inspection.python_stack(pid).await) });
        }
        match timeout_at(deadline, running.join_next()).await {
            Ok(Some(Ok((index, frames)))) => python[index] = frames,
            Ok(Some(Err(_))) => {}
            Ok(None) | Err(_) => break,
        }
    }
    // Each stops its program when that program's time is over.
    running.detach_all();
    let mut warnings = BTreeSet::new();
    let stacks = members.iter().zip(python);
    let stacks = stacks.map(|(member, python)| stack(member, python, &mut warnings));
    let stacks = stacks.collect();
    if let Some(prefix) = members.iter().find_map(|it| it.pipe.as_deref()) {
        monitors.expect_dump(&inspection.key);
        inspection.script(TRIGGER_DUMP, prefix).await;
    }
    NodeStacks {
        stacks,
        warnings: warnings.into_iter().take(AT_ONCE).collect(),
    }
}

fn stack(
    member: &Member,
    python: Result<Vec<String>, String>,
    warnings: &mut BTreeSet<String>,
) -> StackGroup {
    let frames = python.unwrap_or_else(|why| {
        if member.is_python {
            warnings.insert(format!(
                "py-spy gave no Python stack ({why}); install it on the host, for example in /usr/local/bin, to see Python frames"
            ));
        }
        vec![ranks::kernel_frame(&member.process)]
    });
    let frames = ranks::blocked(&member.process).into_iter().chain(frames);
    let frames = frames.map(|frame| escape::bounded(&frame, FRAME_BYTES));
    StackGroup {
        ranks: vec![RankProcess {
            rank: member.rank,
            node: String::new(),
            pid: member.process.pid,
        }],
        frames: frames.take(FRAMES_MAX).collect(),
        odd: false,
    }
}

impl Inspection {
    /// py-spy does not pause the process, so that killing it leaves no rank stopped. A read of a running process may then fail.
    async fn python_stack(&self, pid: i32) -> Result<Vec<String>, String> {
        let Some(py_spy) = &self.py_spy else {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
            let inside = pids.and_then(|pids| pids.split_whitespace().next_back());
            let inside = inside.map_or_else(|| pid.to_string(), str::to_owned);
            return frames(&self.script(OWN_PY_SPY, &inside).await);
        };
        let dump = || async {
            let mut command = program::as_tracer(py_spy, &self.user);
            command.args(["dump", "--nonblocking", "--json", "--pid", &pid.to_string()]);
            frames(&program::output_of(command, PROGRAM_TIME).await)
        };
        match dump().await {
            Err(_) => dump().await,
            found => found,
        }
    }

    async fn script(&self, script: &str, argument: &str) -> Printed {
        let command = ["bash", "-c", script, "trainyard", argument].map(str::to_owned);
        program::output_in_job(
            &self.host,
            &self.key,
            &self.user,
            command.to_vec(),
            PROGRAM_TIME,
        )
        .await
    }
}

/// A thread in the output of `py-spy dump --json`.
#[derive(Deserialize)]
struct Thread {
    thread_name: Option<String>,
    frames: Vec<Frame>,
}

#[derive(Deserialize)]
struct Frame {
    name: String,
    filename: String,
    line: i64,
}

/// The frames of the main thread, which is the oldest and comes last, or why there are none.
fn frames(printed: &Printed) -> Result<Vec<String>, String> {
    let threads: Vec<Thread> = serde_json::from_str(&printed.stdout).unwrap_or_default();
    let is_main = |it: &&Thread| it.thread_name.as_deref() == Some("MainThread");
    let main = threads.iter().find(is_main).or(threads.last());
    let Some(main) = main.filter(|main| !main.frames.is_empty()) else {
        let why = printed.stderr.lines().next().unwrap_or("no output");
        return Err(escape::bounded(why, FRAME_BYTES));
    };
    let frame = |it: &Frame| {
        // Directories differ between nodes, but paths inside packages do not.
        let file = match it.filename.rsplit_once("-packages/") {
            Some((_, inside)) => inside,
            None => it.filename.rsplit('/').next().unwrap_or_default(),
        };
        format!("{} ({file}:{})", it.name, it.line)
    };
    Ok(main.frames.iter().take(FRAMES_MAX).map(frame).collect())
}

/// Adds the report to the attempt's spool, and copies it to the job's storage if that responds.
pub(super) async fn save(host: &Host, key: &AttemptKey, text: &str) -> std::io::Result<()> {
    let files = host.observed.files(key).map(|files| files.borrow().clone());
    let files = files.ok_or(std::io::ErrorKind::NotFound)?;
    let name = stacks_file(key.attempt);
    let path = files.spool.join(&name);
    let mut options = std::fs::File::options();
    options.append(true).create(true).mode(0o600);
    options.open(&path)?.write_all(text.as_bytes())?;
    if let (Some(directory), Some(user)) = (files.directory("stdouterr"), &files.credentials) {
        let (share, to) = (
            JobFiles::new(host.share.clone(), user.clone()),
            directory.join(&name),
        );
        if !matches!(
            timeout(COPY_TIME, share.copy(&path, &to, None)).await,
            Ok(Ok(()))
        ) {
            tracing::warn!(%to, "cannot copy the stacks to the share");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_thread_is_taken_from_a_dump() {
        let stdout = r#"[{"thread_name": "MainThread", "frames": [
            {"name": "all_reduce", "filename": "/v/lib/site-packages/torch/distributed/c.py", "line": 7},
            {"name": "<module>", "filename": "/node-1/train.py", "line": 3}]},
            {"thread_name": null, "frames": []}]"#;
        let printed = |stdout: &str| Printed {
            stdout: stdout.to_owned(),
            stderr: "Error: permission denied\nmore".to_owned(),
        };
        assert_eq!(
            frames(&printed(stdout)).unwrap(),
            [
                "all_reduce (torch/distributed/c.py:7)",
                "<module> (train.py:3)"
            ]
        );
        assert_eq!(
            frames(&printed("[{")).unwrap_err(),
            "Error: permission denied"
        );
    }
}
