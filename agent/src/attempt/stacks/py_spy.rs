//! Reads a Python stack with an installed py-spy, which may know a Python that is too new for the
//! sampler: the host's, or else the job's.

use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout_at};
use trainyard_runtime::proc;
use trainyard_shared::job::samples::frame;

use super::program;
use super::{FRAMES_MAX, Inspection, PROGRAM_TIME};

/// Ranks that are inspected at the same time.
const AT_ONCE: usize = 8;
/// Runs the job's own py-spy on process `$1`. It may be beside an interpreter that is not on the
/// PATH.
const OWN_PY_SPY: &str = r#"IFS= read -rd '' python <"/proc/$1/cmdline"; PATH=$PATH:${python%/*}
command -v py-spy >/dev/null || exit
exec py-spy dump --nonblocking --json --pid "$1""#;

/// The frames of those processes that could be read in time.
pub(super) async fn stacks(
    inspection: &Arc<Inspection>,
    pids: Vec<i32>,
    deadline: Instant,
) -> Vec<(i32, Vec<String>)> {
    if pids.is_empty() {
        return Vec::new();
    }
    let installed = spawn_blocking(|| program::trusted("py-spy"))
        .await
        .unwrap_or_default();
    let (mut waiting, mut running, mut found) = (pids.into_iter(), JoinSet::new(), Vec::new());
    loop {
        for pid in waiting.by_ref().take(AT_ONCE - running.len()) {
            let (inspection, installed) = (Arc::clone(inspection), installed.clone());
            running.spawn(async move {
                Some((pid, stack(&inspection, installed.as_deref(), pid).await?))
            });
        }
        let Ok(Some(read)) = timeout_at(deadline, running.join_next()).await else {
            break;
        };
        found.extend(read.ok().flatten());
    }
    // Each stops its program when that program's time is over.
    running.detach_all();
    found
}

/// py-spy does not pause the process, so that killing it leaves no rank stopped. A read of a
/// running process may then fail.
async fn stack(inspection: &Inspection, installed: Option<&Path>, pid: i32) -> Option<Vec<String>> {
    let Some(py_spy) = installed else {
        let status = proc::text(format_args!("{pid}/status")).unwrap_or_default();
        let pids = proc::field(&status, "NSpid:");
        let inside = pids.and_then(|pids| pids.split_whitespace().next_back());
        let inside = inside.map_or_else(|| pid.to_string(), str::to_owned);
        return frames(&inspection.script(OWN_PY_SPY, &inside, PROGRAM_TIME).await?);
    };
    let dump = || async {
        let mut command = program::as_tracer(py_spy, &inspection.user);
        command.args(["dump", "--nonblocking", "--json", "--pid", &pid.to_string()]);
        frames(&program::output_of(command, PROGRAM_TIME).await)
    };
    match dump().await {
        None => dump().await,
        found => found,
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

/// The frames of the main thread, which is the oldest and comes last.
fn frames(printed: &str) -> Option<Vec<String>> {
    let threads: Vec<Thread> = serde_json::from_str(printed).ok()?;
    let is_main = |thread: &&Thread| thread.thread_name.as_deref() == Some("MainThread");
    let main = threads.iter().find(is_main).or(threads.last())?;
    let frames = main.frames.iter().take(FRAMES_MAX);
    Some(
        frames
            .map(|of| frame(&of.name, &of.filename, of.line))
            .collect(),
    )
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
        assert_eq!(
            frames(stdout).unwrap(),
            [
                "all_reduce (torch/distributed/c.py:7)",
                "<module> (train.py:3)"
            ]
        );
        assert_eq!(frames("[{"), None);
    }
}
