//! Collects the stacks of an attempt's ranks on this node, triggers PyTorch's flight recorder, and
//! stores the schedulers' report.
//!
//! Stacks come from `trainyard-sampler`. If it cannot read a Python rank, an installed py-spy is
//! tried, and then the kernel's wait channel stands in. Stacks have function names and lines, but
//! no values of variables, which may be secret.
//!
//! | Source of the stacks | Used when | Runs as |
//! |---|---|---|
//! | `trainyard-sampler`, which is installed with the agent and built on py-spy | Always | The job's user with `CAP_SYS_PTRACE` |
//! | The host's py-spy | The sampler cannot read the rank, and py-spy is on the agent's `PATH` or in `/usr/local/bin`, and only root can replace it | The job's user with `CAP_SYS_PTRACE`, through `setpriv` |
//! | The job's py-spy | The host has none, and it is on the job's `PATH` or beside its interpreter. Fails if `kernel.yama.ptrace_scope` is above 0 | A process of the job |
//! | The kernel function in which the process waits | Otherwise, and for programs other than Python | |
//!
//! Ranks are recognised by `RANK` or the MPI equivalent in the environment with which they were
//! started, by Lightning's `LOCAL_RANK`, by `NODE_RANK` if a node has one process, or by a variable
//! named `rank`. Other processes are named by their ID. A node reports at most 128 processes and 64
//! frames of each, and spends at most ten seconds on Python stacks.

mod program;
mod py_spy;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use trainyard_proto::v1::{NodeStacks, RankProcess, StackGroup};
use trainyard_shared::job::samples::{Python, Sample, Target};
use trainyard_shared::job::stall::{
    BLOCKED_FRAME, KERNEL_FRAME, SPINNING_FRAME, WORKERS_MAX, library_frames, stacks_file,
};
use trainyard_shared::text::escape;

use crate::attempt::progress::Monitors;
use crate::attempt::ranks::{self, Member, Role, job_processes, sampler};
use crate::attempt::remote_run::Remote;
use crate::files::job::JobFiles;
use crate::layout::AttemptKey;
use crate::node::host::Host;
use crate::os::file::append_private;
use crate::os::processes::Process;
use crate::os::user::Credentials;

/// Time for all stacks of a node, and for one run of a program.
const STACKS_TIME: Duration = Duration::from_secs(12);
const PROGRAM_TIME: Duration = Duration::from_secs(5);
/// Time for copying the report to the job's storage.
const COPY_TIME: Duration = Duration::from_secs(3);
/// Most warnings of a node.
const WARNINGS_MAX: usize = 8;
/// The frame in which a script waits for the ranks that it has started.
const SPAWN_FRAME: &str = "join (torch/multiprocessing/spawn.py";
/// Most frames of a stack, and bytes of a frame.
const FRAMES_MAX: usize = 64;
const FRAME_BYTES: usize = 240;
/// Time for the flight recorder's dumps. A rank's first one takes seconds.
const DUMP_TIME: Duration = Duration::from_secs(12);
/// Writes to the flight recorder's pipes below the prefix `$1`, and waits up to ten seconds until
/// each rank's dump is newer than that.
const TRIGGER_DUMP: &str = r#"dump=${TORCH_FR_DUMP_TEMP_FILE:-$TORCH_NCCL_DEBUG_INFO_TEMP_FILE} asked=()
for pipe in "$1"*.pipe; do [ -p "$pipe" ] && echo 1 1<>"$pipe" && asked+=("$pipe"); done
for pipe in "${asked[@]}"; do
  rank=${pipe#"$1"}
  while [ "$pipe" -nt "$dump${rank%.pipe}" ] && ((SECONDS < 10)); do sleep 0.2; done
done
[ -z "$asked" ] || sleep 0.5"#;

/// What the inspection of one attempt needs.
struct Inspection {
    remote: Remote,
    key: AttemptKey,
    user: Credentials,
}

/// The stacks of this node's ranks.
pub(crate) async fn collect(
    host: &Host,
    remote: Remote,
    monitors: &Monitors,
    key: AttemptKey,
    user: Credentials,
) -> NodeStacks {
    let state_dir = host.dirs.state_dir(&key.uid, key.attempt);
    let deadline = Instant::now() + STACKS_TIME;
    let processes = spawn_blocking(move || job_processes(&state_dir).0).await;
    let mut members = ranks::find(processes.unwrap_or_default()).await;
    members.retain(|member| {
        member.role == Role::Rank || member.role == Role::Child && member.is_python
    });
    members.sort_by_key(|member| member.role != Role::Rank);
    let target = |member: &Member| Target {
        pid: member.process.pid,
        is_python: member.is_python,
        busy_threads: (member.process.state == 'R')
            .then_some(member.process.pid)
            .into_iter()
            .collect(),
    };
    let mut samples = sampler::run(&user, members.iter().map(target).collect()).await;
    let inspection = Arc::new(Inspection { remote, key, user });
    let ranks = members
        .iter()
        .filter(|member| member.role == Role::Rank && member.is_python);
    let unread = ranks
        .map(|rank| rank.process.pid)
        .filter(|pid| python(&samples, *pid).is_none());
    for (pid, frames) in py_spy::stacks(&inspection, unread.collect(), deadline).await {
        samples.entry(pid).or_default().python = Some(Python {
            frames,
            ..Python::default()
        });
    }
    let found = group(&members, &samples);
    if let Some(prefix) = members.iter().find_map(|member| member.pipe.as_deref()) {
        let mut dump = pin!(inspection.script(TRIGGER_DUMP, prefix, DUMP_TIME));
        loop {
            monitors.expect_dump(&inspection.key);
            if tokio::time::timeout(Duration::from_secs(1), &mut dump)
                .await
                .is_ok()
            {
                break;
            }
        }
    }
    found
}

fn python(samples: &BTreeMap<i32, Sample>, pid: i32) -> Option<&Python> {
    samples.get(&pid)?.python.as_ref()
}

/// The stack of each rank, with those of its workers.
fn group(members: &[Member], samples: &BTreeMap<i32, Sample>) -> NodeStacks {
    let frames = |member: &Member| {
        python(samples, member.process.pid).map_or(&[][..], |python| &python.frames)
    };
    // multiprocessing starts helpers that run none of the user's code.
    let runs_script =
        |member: &&Member| library_frames(frames(member)).len() < frames(member).len();
    let children = |parent: i32| {
        members
            .iter()
            .filter(move |member| member.process.parent == parent && member.role == Role::Child)
            .filter(runs_script)
    };
    let mut ranks = Vec::new();
    for member in members.iter().filter(|member| member.role == Role::Rank) {
        let named =
            |member: &Member| python(samples, member.process.pid).and_then(|python| python.rank);
        let mut started: Vec<_> = children(member.process.pid)
            .map(|child| (child, named(child)))
            .collect();
        // A script that starts its ranks itself sets their numbers where /proc does not show them.
        let numbers: BTreeSet<_> = started.iter().filter_map(|(_, rank)| *rank).collect();
        let has_spawned = frames(member)
            .iter()
            .any(|frame| frame.contains(SPAWN_FRAME));
        if numbers.len() > 1 || has_spawned && !started.is_empty() {
            started.retain(|(_, rank)| rank.is_some() || numbers.is_empty());
            ranks.extend(started);
        } else {
            ranks.push((member, member.rank.or(named(member))));
        }
    }
    let of_rank = |(member, rank): &(&Member, Option<u32>)| {
        let mut workers: Vec<StackGroup> = Vec::new();
        for worker in children(member.process.pid).map(|child| stack(child, None, samples)) {
            match workers
                .iter_mut()
                .find(|known| known.frames == worker.frames)
            {
                Some(known) => known.ranks.extend(worker.ranks),
                None => workers.push(worker),
            }
        }
        workers.sort_by_key(|workers| workers.ranks.len());
        workers.truncate(WORKERS_MAX);
        StackGroup {
            workers,
            ..stack(member, *rank, samples)
        }
    };
    let unread = ranks
        .iter()
        .filter_map(|(member, _)| samples.get(&member.process.pid));
    let unread = unread.filter(|sample| sample.python.is_none() && !sample.error.is_empty());
    let warnings: BTreeSet<String> = unread
        .map(|sample| format!("no Python stack: {}", sample.error))
        .collect();
    NodeStacks {
        stacks: ranks.iter().map(of_rank).collect(),
        warnings: warnings.into_iter().take(WARNINGS_MAX).collect(),
    }
}

fn stack(member: &Member, rank: Option<u32>, samples: &BTreeMap<i32, Sample>) -> StackGroup {
    let pid = member.process.pid;
    let spinning = samples
        .get(&pid)
        .and_then(|sample| sample.spinning.get(&pid))
        .map(|place| {
            if place.is_empty() {
                "the C library"
            } else {
                place
            }
        });
    let first =
        blocked(&member.process).or(spinning.map(|place| format!("{SPINNING_FRAME}{place}")));
    let python = python(samples, pid)
        .map(|python| python.frames.clone())
        .filter(|frames| !frames.is_empty());
    let frames = first
        .into_iter()
        .chain(python.unwrap_or_else(|| vec![kernel_frame(&member.process)]));
    StackGroup {
        ranks: vec![RankProcess {
            rank,
            node: String::new(),
            pid,
        }],
        frames: frames
            .take(FRAMES_MAX)
            .map(|frame| escape::bounded(&frame, FRAME_BYTES))
            .collect(),
        ..StackGroup::default()
    }
}

/// The first frame of a process that cannot run.
fn blocked(before: &Process) -> Option<String> {
    let now = crate::os::processes::get(before.pid)?;
    let why = match (before.state, now.state) {
        (_, 'T') => "stopped by a signal",
        ('D', 'D') if now.ticks == before.ticks => "uninterruptible wait for storage or a driver",
        _ => return None,
    };
    Some(format!("{BLOCKED_FRAME}{why}"))
}

/// Where the main thread waits in the kernel.
fn kernel_frame(process: &Process) -> String {
    let channel = std::fs::read_to_string(format!("/proc/{}/wchan", process.pid));
    let place = match (process.state, channel.as_deref()) {
        ('R', _) => "running",
        (_, Ok("" | "0") | Err(_)) => "an unknown function",
        (_, Ok(function)) => function,
    };
    format!("{KERNEL_FRAME}{place} ({})", process.name.as_str())
}

impl Inspection {
    /// Runs a script in the job.
    async fn script(&self, script: &str, argument: &str, time: Duration) -> Option<String> {
        let command = ["bash", "-c", script, "trainyard", argument].map(str::to_owned);
        program::output_in_job(&self.remote, &self.key, &self.user, command.to_vec(), time).await
    }
}

/// Adds the report to the attempt's spool, and copies it to the job's storage if that responds.
pub(crate) async fn save(host: &Host, key: &AttemptKey, text: &str) -> std::io::Result<()> {
    let files = host.observed.files(key).map(|files| files.borrow().clone());
    let files = files.ok_or(std::io::ErrorKind::NotFound)?;
    let name = stacks_file(key.attempt);
    let path = files.spool.join(&name);
    append_private(&path)?.write_all(text.as_bytes())?;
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
