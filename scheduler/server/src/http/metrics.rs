//! Writes a scheduler's `/metrics` page in the Prometheus text format.
//!
//! Each scheduler reports its own log, disk and requests. Only the leader reports site-wide values,
//! so sums over all schedulers are correct. The monitoring page of the manual lists every metric.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use nix::sys::statvfs::statvfs;
use trainyard_core::census::{Census, ClusterCensus, OTHERS};
use trainyard_replication::{Status, VotingStatus};
use trainyard_runtime::daemon::prometheus::Page;
use trainyard_runtime::daemon::web::write_process;
use trainyard_shared::health::{Kind, Problem, Severity};
use trainyard_shared::names::last_segment;

use crate::context::Context;
use crate::context::term::Leadership;
use crate::monitoring::warnings;
use crate::pki::authority;
use crate::replica::feature_level::VERSION;

/// Most nodes that are named, because something is wrong with them.
const MAX_NAMED: usize = 100;
/// Most pairs of node and condition that have a series of their own.
const MAX_CONDITIONS: usize = 1_000;

/// Everything now. Takes some milliseconds at a large site, so it does not belong on a thread that
/// serves others. `warnings`: how many `trainyard status` shows for this scheduler.
pub(super) fn page(context: &Context, warnings: usize) -> String {
    let mut page = Page::default();
    // Labels: `version`.
    page.gauge("trainyard_build_info", "Release of this scheduler.")
        .with(&[("version", VERSION)], true);
    write_process(&mut page);
    replication(&mut page, context);
    disk(&mut page, context);
    certificates(&mut page, context);
    // It includes warnings about its clock and settings, but not lag or problems of the site.
    page.gauge(
        "trainyard_scheduler_warnings",
        "Number of warnings that `trainyard status` shows for this scheduler.",
    )
    .is(warnings);
    context.meters.calls.write(&mut page);
    context.meters.requests.write(&mut page);
    context.traces.write(&mut page);
    page.gauge(
        "trainyard_last_backup_timestamp_seconds",
        "Unix time of the last backup taken from this scheduler; 0 if there was none.",
    )
    .is(context.meters.last_backup().unwrap_or(0));
    // The other schedulers say nothing of the site, so that nothing counts twice.
    let leadership = context.leadership.borrow().clone();
    if let Some(leadership) = leadership {
        site(&mut page, context, &leadership);
        context.notifier.write_metrics(&mut page, &context.state());
        super::goodput::write(&mut page, context, &leadership);
    }
    page.into_text()
}

fn replication(page: &mut Page, context: &Context) {
    let log: Status = context.log.status().borrow().clone();
    let leads = log.leader == Some(log.member_id);
    let mut gauge = |name, help: &str, value: u64| page.gauge(name, help).is(value);
    gauge(
        "trainyard_raft_is_leader",
        "Whether this scheduler is the leader.",
        leads.into(),
    );
    gauge(
        "trainyard_raft_has_leader",
        "Whether this scheduler knows a leader. Without a leader, nothing can be changed.",
        log.leader.is_some().into(),
    );
    gauge(
        "trainyard_raft_term",
        "Current Raft term. It increases with each election.",
        log.term,
    );
    gauge(
        "trainyard_raft_committed_index",
        "Index of the last log entry that a majority of the schedulers has stored.",
        log.committed,
    );
    gauge(
        "trainyard_raft_applied_index",
        "Index of the last log entry applied to the state.",
        log.applied,
    );
    gauge(
        "trainyard_raft_log_bytes",
        "Size of the log in memory.",
        log.log_bytes,
    );
    gauge(
        "trainyard_raft_disk_bytes",
        "Size of the log file, including its snapshot.",
        log.disk_bytes,
    );
    let state = context.changes.state_bytes.load(Ordering::Relaxed) as u64;
    gauge(
        "trainyard_snapshot_bytes",
        "Size of the last snapshot of the state; 0 if there was none since the scheduler started.",
        state,
    );
    gauge(
        "trainyard_snapshot_limit_bytes",
        "Largest snapshot that this scheduler accepts from another scheduler (raft.max_snapshot_bytes).",
        context.config.raft.max_snapshot_bytes,
    );
    let times = context.log.times();
    page.histogram(
        "trainyard_log_sync_duration_seconds",
        "Time to write to the log, including the sync to disk.",
    )
    .times(&[], &times.writes);
    page.histogram(
        "trainyard_apply_duration_seconds",
        "Time to apply one batch of committed commands.",
    )
    .times(&[], &times.applies);
    page.histogram(
        "trainyard_propose_duration_seconds",
        "Time from the proposal of a command until it is durable and applied.",
    )
    .times(&[], &context.meters.proposals);
    // Labels: `part`. The parts are `voter` and `learner`.
    let mut members = page.gauge(
        "trainyard_raft_members",
        "Schedulers in the installation: voters, and learners that are catching up.",
    );
    for (part, is_voter) in [("voter", true), ("learner", false)] {
        let count = log
            .members
            .iter()
            .filter(|m| (m.part == VotingStatus::Voter) == is_voter);
        members.with(&[("part", part)], count.count());
    }
    if leads {
        peers(page, &log);
    }
}

/// What the leader knows of the others.
fn peers(page: &mut Page, log: &Status) {
    let others = || {
        let others = log.members.iter().filter(|m| m.raft_id != log.raft_id);
        others.map(|member| (member.id.to_string(), member))
    };
    // Labels: `member`.
    let mut behind = page.gauge(
        "trainyard_raft_member_behind_entries",
        "Committed entries that another scheduler has not stored yet. Reported by the leader.",
    );
    for (id, member) in others() {
        let entries = log.committed.saturating_sub(member.matched);
        behind.with(&[("member", &id)], entries);
    }
    // Labels: `member`.
    let mut reached = page.gauge(
        "trainyard_raft_member_up",
        "Whether another scheduler responded within the election timeout. Reported by the leader.",
    );
    for (id, member) in others() {
        reached.with(&[("member", &id)], member.recent_active);
    }
}

fn disk(page: &mut Page, context: &Context) {
    // A disk that does not answer shows in the times of writes.
    let Ok(disk) = statvfs(&context.config.data_dir) else {
        return;
    };
    let (unit, free, all) = (disk.fragment_size(), disk.blocks_available(), disk.blocks());
    page.gauge(
        "trainyard_disk_free_bytes",
        "Free space on the disk of the data directory.",
    )
    .is(free * unit);
    page.gauge(
        "trainyard_disk_size_bytes",
        "Size of the disk of the data directory.",
    )
    .is(all * unit);
}

fn certificates(page: &mut Page, context: &Context) {
    // Labels: `certificate`. The certificates are `scheduler` and `authority`.
    let mut expiry = page.gauge(
        "trainyard_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate of this scheduler or of the certificate authority expires.",
    );
    let own = warnings::certificate_expiry(context);
    expiry.with(&[("certificate", "scheduler")], own.seconds);
    let authorities = authority::list(context).unwrap_or_default();
    if let Some(end) = authorities.first().and_then(|newest| newest.expire_time) {
        expiry.with(&[("certificate", "authority")], end.seconds);
    }
}

/// What is true of the whole site.
fn site(page: &mut Page, context: &Context, leadership: &Leadership) {
    let now = context.clock.now();
    let state = context.state();
    // Not on a captured state, which lacks the index of the jobs that a node holds.
    let remark = |node: &str| leadership.remark(&state, node);
    let found = trainyard_core::problems::of_all(&state, remark, &now);
    let silent = found.iter().filter(|(_, it)| it.kind == Kind::Silent);
    let silent: BTreeSet<&str> = silent.map(|(node, _)| *node).collect();
    let census = state.census(&silent, &now);
    let silent = silent.len();
    let found = found.into_iter().map(|(node, it)| (node.to_owned(), it));
    let found: Vec<(String, Problem)> = found.collect();
    drop(state);
    page.gauge("trainyard_agent_sessions", "Connected agents.")
        .is(leadership.sessions());
    page.gauge(
        "trainyard_silent_nodes",
        "Nodes whose agents do not respond but that are not lost yet. These nodes get no new jobs.",
    )
    .is(silent);
    // A majority must be within an hour of the leader's clock. Each scrape compares the clocks.
    page.gauge(
        "trainyard_clock_is_sure",
        "Whether the schedulers agree on the time. If they do not, nothing is removed because of its age.",
    )
    .is(context.clocks.doubt().is_none());
    page.gauge("trainyard_jobs", "Stored jobs, including finished jobs.")
        .is(census.jobs);
    problems(page, &found);
    clusters(page, &census.clusters);
    workspaces(page, &census);
    // Labels: `node`, `gpu`, `workspace`, `experiment`, `job_name`, `user`.
    let mut held = page.gauge("trainyard_gpu_job", "The job that has a GPU; always 1.");
    for gpu in &census.held_gpus {
        let id = |place| gpu.job.split('/').nth(place).unwrap_or_default();
        let labels = [
            ("node", trainyard_shared::names::last_segment(&gpu.node)),
            ("gpu", &gpu.index.to_string()),
            ("workspace", id(1)),
            ("experiment", id(3)),
            ("job_name", id(5)),
            ("user", &gpu.user),
        ];
        held.with(&labels, true);
    }
    context.changes.attempts.write(page);
}

/// `found`: worst first, so that the bounds cut off the least important.
fn problems(page: &mut Page, found: &[(String, Problem)]) {
    // Labels: `node`, `state`.
    let mut named = page.gauge(
        "trainyard_node_problem",
        "Nodes that accept no jobs because of a fault (lost, silent, unusable or reboot_failed), at most 100. Drained nodes are omitted unless they \
         are silent and have jobs.",
    );
    let mut seen = BTreeSet::new();
    let errors = found
        .iter()
        .filter(|(_, it)| it.severity == Severity::Error);
    for (node, problem) in errors
        .filter(|(node, _)| seen.insert(node.clone()))
        .take(MAX_NAMED)
    {
        let state = match problem.kind {
            Kind::Lost => "lost",
            Kind::Silent => "silent",
            Kind::RebootFailed => "reboot_failed",
            _ => "unusable",
        };
        named.with(&[("node", last_segment(node)), ("state", state)], true);
    }
    let mut counts: BTreeMap<(&str, &str, Severity), u64> = BTreeMap::new();
    for (node, problem) in found.iter().filter(|(_, it)| !it.condition.is_empty()) {
        let mut key = (
            last_segment(node),
            problem.condition.as_str(),
            problem.severity,
        );
        if counts.len() >= MAX_CONDITIONS && !counts.contains_key(&key) {
            key = (OTHERS, OTHERS, problem.severity);
        }
        *counts.entry(key).or_default() += 1;
    }
    // Labels: `node`, `condition`, `severity`. Beyond 1,000 series, the rest are summed as
    // `(others)`.
    let mut conditions = page.gauge(
        "trainyard_node_conditions",
        "Node conditions. An error prevents new jobs, a warning does not, and a notice is a condition of a drained node.",
    );
    for ((node, condition, severity), count) in counts {
        let labels = [
            ("node", node),
            ("condition", condition),
            ("severity", severity.word()),
        ];
        conditions.with(&labels, count);
    }
}

fn name(row: &ClusterCensus) -> [(&'static str, &str); 2] {
    [("workspace", &row.workspace), ("cluster", &row.cluster)]
}

fn clusters(page: &mut Page, clusters: &[ClusterCensus]) {
    // Labels: `workspace`, `cluster`, `state`. The states are `idle`, `running`, `preparing`,
    // `leaving`, `reserved` (drained, even if the node is down, or reserved for others), `silent`,
    // `unusable`, `lost` and `off`.
    let mut nodes = page.gauge("trainyard_nodes", "Nodes by cluster and state.");
    for row in clusters {
        let [workspace, cluster] = name(row);
        for (state, count) in row.nodes.rows() {
            nodes.with(&[workspace, cluster, ("state", state)], count);
        }
    }
    // Labels: `workspace`, `cluster`, `state`. The states are `used`, `free`, `broken` and
    // `unavailable` (the node accepts no jobs, or the GPU is drained, excluded or occupied). A
    // broken or occupied card counts once, even if it is divided.
    let mut gpus = page.gauge("trainyard_gpus", "GPUs by cluster and state.");
    for row in clusters {
        let [workspace, cluster] = name(row);
        for (state, count) in row.gpus.rows() {
            gpus.with(&[workspace, cluster, ("state", state)], count);
        }
    }
    // Labels: `workspace`, `cluster`, `reason`. The reasons are `nodes`, `limit` (of the workspace
    // or site), `too_large` (for the cluster), `held` (by other jobs) and `ending` (the last
    // attempt is still ending).
    let mut queued = page.gauge(
        "trainyard_queued_jobs",
        "Waiting jobs, by cluster and reason.",
    );
    for row in clusters {
        let [workspace, cluster] = name(row);
        for (reason, count) in row.queue.rows() {
            queued.with(&[workspace, cluster, ("reason", reason)], count);
        }
    }
    // Labels: `workspace`, `cluster`.
    let mut running = page.gauge("trainyard_running_jobs", "Jobs that have nodes allocated.");
    for row in clusters {
        running.with(&name(row), row.running);
    }
    // Labels: `workspace`, `cluster`.
    let mut wanted = page.gauge(
        "trainyard_queued_gpus",
        "GPUs requested by jobs that are waiting for nodes.",
    );
    for row in clusters {
        wanted.with(&name(row), row.wanted_gpus);
    }
    // Labels: `workspace`, `cluster`.
    let mut oldest = page.gauge(
        "trainyard_queue_oldest_timestamp_seconds",
        "Unix time at which the oldest job that is waiting for nodes was submitted. Absent if no job is waiting.",
    );
    for row in clusters {
        if let Some(time) = row.oldest {
            oldest.with(&name(row), time);
        }
    }
}

fn workspaces(page: &mut Page, census: &Census) {
    let rows = &census.workspaces;
    // Labels: `workspace`.
    let mut gpus = page.gauge(
        "trainyard_workspace_gpus",
        "GPUs allocated to the jobs of a workspace.",
    );
    for row in rows {
        gpus.with(&[("workspace", &row.workspace)], row.gpus);
    }
    // Labels: `workspace`.
    let mut running = page.gauge(
        "trainyard_workspace_running_jobs",
        "Jobs of a workspace that have nodes allocated.",
    );
    for row in rows {
        running.with(&[("workspace", &row.workspace)], row.running);
    }
    // Labels: `workspace`.
    let mut stalled = page.gauge(
        "trainyard_workspace_stalled_jobs",
        "Running jobs of a workspace that make no progress.",
    );
    for row in rows {
        stalled.with(&[("workspace", &row.workspace)], row.stalled);
    }
    // Labels: `workspace`.
    let mut queued = page.gauge(
        "trainyard_workspace_queued_jobs",
        "Jobs of a workspace that are waiting, for any reason.",
    );
    for row in rows {
        queued.with(&[("workspace", &row.workspace)], row.queued);
    }
}
