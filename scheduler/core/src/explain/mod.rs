//! Layer 8: explanations and summaries for users and for monitoring. May use every other layer.
//!
//! This file explains why a job is waiting. It lists every blocker with its counts and its remedy,
//! the most important one first. Blockers are typed, so that the command line, the dashboard and
//! other programs can each present them in their own way.

pub mod census;
mod growth;
pub(crate) mod hardware;
mod impact;
mod impossible;
mod limits;
pub(crate) mod location;
mod nodes;
mod phrases;
mod preview;
pub mod problems;
pub(crate) mod queues;
mod schedule;
mod set_wait;
mod sets;
mod trials;
mod wait_reasons;

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptOutcome, BatchAiError, BehindOthers, Blocker, Cluster, ClusterDeleting,
    EndingPreviousAttempt, EstimateBasis, ExecutionState, Job, JobExplanation, JobHeld, RoomKept,
    SchedulingPriority, SharedNodes, StartEstimate, WaitingForJobs, blocker::Reason,
};
use trainyard_shared::health::outage;
use trainyard_shared::job::accessors::{
    SINGLETON_SUFFIX, is_cancelled, is_late_replica, reported_state,
};
use trainyard_shared::job::{stall, trial};
use trainyard_shared::names::{host_list, last_segment};
use trainyard_shared::text::{plural, time};

use crate::explain::phrases::{amount, count};
use crate::model::attempt::phase_of;
use crate::model::capacity;
use crate::model::job::{
    begin_time, clusters_of, has_several_clusters, node_is_involved, open_attempt, queue_key,
    workspace_of,
};
use crate::placement::pool::growth::grow_clusters;
use crate::placement::pool::reclaim::are_shares_set;
use crate::placement::queue::cluster_choice::likeliest_cluster;
use crate::placement::queue::position::{QueuePosition, queue_position};
use crate::placement::queue::quota_claims::admission;
use crate::placement::queue::walk::Decision;
use crate::rules::scaling;
use crate::state::State;

impl State {
    /// Explains `job` (a resource name). `unresponsive` nodes count as unusable. `None`: no such
    /// job.
    pub fn explain(
        &self,
        job: &str,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<JobExplanation> {
        let job = &*self.jobs.lean(job)?;
        let mut explanation = JobExplanation {
            job: job.name.clone(),
            execution_state: reported_state(job).into(),
            trial: trial::describe(job).unwrap_or_default(),
            ..JobExplanation::default()
        };
        if job.execution_state() != ExecutionState::Queued {
            explanation.location = location::of(self, job);
            explanation.preparing_nodes = location::preparing_nodes(job, now);
            let (first, cause) = self.first_failure(job).unzip();
            explanation.first_failure = first.unwrap_or_default();
            explanation.summary = match cause {
                Some(cause) if job.attempts.is_empty() => {
                    format!("the job never started, because {cause}")
                }
                Some(cause) => format!("the job was stopped, because {cause}"),
                None => state_summary(job, &explanation),
            };
            if let Some(wait) = set_wait::of(self, job) {
                (explanation.summary, explanation.set_wait) = (wait.clone(), wait);
            }
            explanation.growth_obstacle = growth::obstacle(self, job, unresponsive, now);
            if !explanation.growth_obstacle.is_empty() {
                explanation.summary += &format!("; {}", explanation.growth_obstacle);
            }
            explanation.stall = stall::of(job).cloned();
            if let Some(stall) = &explanation.stall {
                explanation.summary += &format!(", but has stalled: {}", stall::describe(stall));
            }
            let running = job.attempts.last();
            let running = running.filter(|_| job.execution_state() == ExecutionState::Running);
            if let Some(suspension) = running.and_then(|attempt| self.suspension(attempt)) {
                explanation.suspension = suspension.to_string();
                explanation.summary +=
                    &format!("; its stall and idle times are not counted while {suspension}");
            }
            explanation.idle_gpus = trainyard_shared::job::idle_gpus::of(job).copied();
            return Some(explanation);
        }
        explanation.preemption = preemption(job);
        let absent = |node: &str| unresponsive.contains(node);
        let cluster = likeliest_cluster(self, job, absent, now);
        let queue_position =
            cluster.and_then(|cluster| queue_position(self, cluster, &job.name, absent, now));
        explanation.blockers =
            self.blockers(job, cluster, unresponsive, queue_position.as_ref(), now);
        explanation.summary = explanation
            .blockers
            .first()
            .map_or_else(|| "the job is about to start".to_owned(), summary);
        if let Some(cluster) =
            cluster.filter(|_| queue_position.is_some() && has_several_clusters(job))
        {
            let name = last_segment(&cluster.name);
            (explanation.summary).insert_str(
                0,
                &format!("in cluster {name}, where it is most likely to start: "),
            );
        }
        if let Some(queue_position) = queue_position {
            trials::add_prospects(job, &queue_position, &mut explanation, now);
            explanation.queue_position = queue_position.place;
            explanation.queue_length = queue_position.length;
            if let Some(estimate) = &queue_position.estimate {
                explanation.summary.push_str(&expectation(estimate, now));
            }
            explanation.estimated_start = queue_position.estimate;
            explanation.starts_now_with = queue_position.options;
        }
        Some(explanation)
    }

    fn blockers(
        &self,
        job: &Job,
        cluster: Option<&Cluster>,
        unresponsive: &BTreeSet<String>,
        queue_position: Option<&QueuePosition>,
        now: &Timestamp,
    ) -> Vec<Blocker> {
        let mut blockers = self.own_blockers(job, cluster, unresponsive, queue_position, now);
        blockers.extend(self.unready_set(job, now));
        if queue_position.is_some_and(|position| !matches!(position.found, Decision::Starts(_))) {
            blockers.splice(..0, self.waiting_set(job, &blockers, unresponsive, now));
        }
        blockers
    }

    /// The blockers of the job, without those of the other jobs of its set.
    fn own_blockers(
        &self,
        job: &Job,
        cluster: Option<&Cluster>,
        unresponsive: &BTreeSet<String>,
        queue_position: Option<&QueuePosition>,
        now: &Timestamp,
    ) -> Vec<Blocker> {
        if !job.waiting_for.is_empty() {
            let remedy = if job
                .waiting_for
                .iter()
                .all(|it| it.ends_with(SINGLETON_SUFFIX))
            {
                "it is a singleton, and joins the queue when the earlier jobs with its user and display name have finished"
            } else {
                "it joins the queue when its dependencies (dependsOn) are satisfied, and fails if one of them can no longer be satisfied"
            };
            return vec![blocker(
                Reason::WaitingForJobs(WaitingForJobs {
                    jobs: job.waiting_for.clone(),
                }),
                remedy,
            )];
        }
        if job.held {
            let workspace = workspace_of(&job.name);
            let is_closed = |cluster: &str| {
                workspace_of(cluster) != workspace
                    && !job.user.is_empty()
                    && !self.may_use(&job.user, workspace, cluster)
            };
            let remedy = match clusters_of(job).find(|it| is_closed(it)) {
                Some(cluster) => format!(
                    "{cluster} is not shared with the job's workspace; move the job with `trainyard job update -c CLUSTER`, then release it"
                ),
                None if self.is_user_suspended(&job.user) => format!(
                    "the user {0} is suspended; an administrator can run `trainyard user resume -n {0}`",
                    job.user
                ),
                None if job.held_by_operator => {
                    "an operator has held it, and can run `trainyard job release`".to_owned()
                }
                None => "run `trainyard job release` to let it start".to_owned(),
            };
            let remedy = match job.hold_reason.as_str() {
                "" => remedy,
                reason => format!("the reason is \"{reason}\"; {remedy}"),
            };
            return vec![blocker(Reason::Held(JobHeld {}), remedy)];
        }
        if let Some(time) = begin_time(job).filter(|_| job.awaits_begin_time) {
            return vec![blocker(
                Reason::BeginTime(time),
                "no action is needed: it joins the queue then",
            )];
        }
        if job.awaits_recovery {
            return vec![blocker(
                Reason::Held(JobHeld {}),
                "no action is needed: the job was restored from a backup and is released automatically once it cannot still be running \
                 on a node; `trainyard status` shows when",
            )];
        }
        let mut blockers = Vec::new();
        if let Some(ending) = ending_attempt(job) {
            blockers.push(blocker(
                Reason::EndingPreviousAttempt(ending),
                "no action is needed: the job is queued again when its tasks on those nodes have stopped",
            ));
        }
        let (Some(spec), Some(held)) = (job.spec.as_ref(), cluster) else {
            return blockers;
        };
        if scaling::is_deleting(held) {
            blockers.push(blocker(
                Reason::ClusterDeleting(ClusterDeleting {
                    cluster: held.name.clone(),
                }),
                "create the job again on another cluster",
            ));
            return blockers;
        }
        let fewest = capacity::fewest_nodes(spec);
        let starts = queue_position
            .is_some_and(|queue_position| matches!(queue_position.found, Decision::Starts(_)));
        let impossible = self.impossible(job, spec, held);
        if !starts && !impossible.is_empty() {
            blockers.extend(impossible);
            return blockers;
        }
        let Some(queue_position) = queue_position else {
            return blockers;
        };
        match &queue_position.found {
            Decision::Starts(_) => return blockers,
            Decision::Limited(reason) => {
                let remedy = limit_remedy(reason);
                blockers.push(blocker(reason.clone(), remedy));
            }
            Decision::NeverFits | Decision::Waits => blockers.extend(queue_position.wait.clone()),
        }
        if queue_position.free < fewest {
            let limit = queue_position.model_limit.clone();
            if let Some(limit) = limit.filter(|_| queue_position.found == Decision::Waits) {
                let remedy = limits::remedy(&limit);
                blockers.push(blocker(Reason::OverQuota(limit), remedy));
            }
            blockers.extend(self.shared_nodes(held, fewest, unresponsive, now));
            blockers.push(self.not_enough(job, spec, queue_position, held, unresponsive, now));
        }
        blockers.extend(queue_position.minor_wait.clone());
        let has_room = queue_position.found == Decision::Waits
            && queue_position.free >= fewest
            && queue_position.wait.is_none();
        let is_reserved =
            has_room && (queue_position.first.is_none() || !queue_position.starts_alone);
        if let Some(seconds) = queue_position.kept_from.filter(|_| is_reserved) {
            let remedy = match queue_position.first {
                None => {
                    "it can start now with a time limit (maxWallClockTime) that ends before the reservation"
                }
                Some(_) => {
                    "it starts after the reservation, or earlier with a time limit (maxWallClockTime) that ends before the reservation"
                }
            };
            blockers.push(blocker(
                Reason::RoomKept(RoomKept {
                    from: Some(Timestamp { seconds, nanos: 0 }),
                }),
                remedy,
            ));
        }
        if let Some(first) = queue_position
            .first
            .as_ref()
            .filter(|_| queue_position.found == Decision::Waits)
        {
            let high = SchedulingPriority::High;
            let is_high = |first: &Job| queue_key(first).0.0 > 0;
            let can_pass = !self.jobs.model(first).is_some_and(is_high)
                && self.check_priority(&job.name, &job.user, high).is_ok();
            let advice = if can_pass {
                "; a higher schedulingPriority would move it ahead"
            } else {
                ""
            };
            blockers.push(blocker(
                Reason::BehindOthers(BehindOthers {
                    jobs: queue_position.before,
                    first: first.clone(),
                }),
                format!("it moves up the queue when {first} starts{advice}"),
            ));
        }
        blockers
    }

    /// How the workspace stands whose cluster lacks nodes that it shares with others, as plans find
    /// it.
    fn shared_nodes(
        &self,
        cluster: &Cluster,
        fewest: u32,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<Blocker> {
        scaling::auto(cluster)?;
        let admission = admission(self, |node| unresponsive.contains(node), now);
        let growth = grow_clusters(self, unresponsive, &admission, now);
        let turn = growth
            .turn
            .iter()
            .filter(|turn| turn.cluster.name == cluster.name);
        if let returning @ 1.. = capacity::count(turn.flat_map(|turn| turn.lacking()).count()) {
            let reason = Reason::SharedNodes(SharedNodes {
                workspace: workspace_of(&cluster.name).to_owned(),
                returning,
                ..SharedNodes::default()
            });
            return Some(blocker(
                reason,
                "they take no new jobs, and move when their jobs have finished",
            ));
        }
        let mut lacking = growth.lacking.iter();
        let found = lacking.find(|lacks| lacks.cluster.name == cluster.name)?;
        let sharing = found.sharing?;
        let remedy = if sharing.returning > 0 {
            "the job starts when they have joined its cluster"
        } else if sharing.others_borrow
            && sharing.nodes.saturating_add(fewest) <= sharing.share
            && !are_shares_set(self)
        {
            "running jobs return borrowed nodes only if a workspace has a weight or a guarantee; set one with `trainyard workspace update`"
        } else if sharing.others_borrow && sharing.nodes.saturating_add(fewest) <= sharing.share {
            "borrowed nodes are returned once the jobs on them have run for their cluster's minimum run time"
        } else {
            "the job starts when other workspaces release nodes, or when its workspace gets a higher weight or guarantee"
        };
        let reason = Reason::SharedNodes(SharedNodes {
            workspace: workspace_of(&cluster.name).to_owned(),
            nodes: sharing.nodes,
            share: sharing.share,
            returning: sharing.returning,
        });
        Some(blocker(reason, remedy))
    }
}

/// Why the last attempt of a queued job was preempted, if it was.
fn preemption(job: &Job) -> Option<BatchAiError> {
    let last = job.attempts.last()?;
    let gave_way = last.outcome() == AttemptOutcome::Preempted;
    last.errors.first().filter(|_| gave_way).cloned()
}

/// When the job is expected to start, as the end of a sentence.
fn expectation(estimate: &StartEstimate, now: &Timestamp) -> String {
    let at = estimate.time.unwrap_or_default().seconds;
    let left = at.saturating_sub(now.seconds).max(0);
    let (seconds, unit) = match left {
        0..120 => (1, "s"),
        120..7_200 => (60, "min"),
        7_200..172_800 => (3_600, "h"),
        _ => (86_400, "days"),
    };
    // Rounded up, so that "within" is true.
    let span = format!("{} {unit}", left.unsigned_abs().div_ceil(seconds));
    match estimate.basis() {
        EstimateBasis::Limit => format!("; it starts within {span}"),
        EstimateBasis::Learned => {
            format!("; it should start in about {span}, based on earlier jobs")
        }
        EstimateBasis::Idle => {
            format!("; it may start in {span}, if the GPUs that it needs stay idle")
        }
        EstimateBasis::Guess | EstimateBasis::Unspecified => {
            "; its start time is unknown, like the run times of the jobs ahead of it".to_owned()
        }
    }
}

fn ending_attempt(job: &Job) -> Option<EndingPreviousAttempt> {
    let attempt = open_attempt(job)?;
    let nodes = attempt
        .nodes
        .iter()
        .filter(|n| node_is_involved(attempt, phase_of(n)))
        .map(|n| n.node.clone())
        .collect();
    Some(EndingPreviousAttempt {
        attempt: attempt.number,
        nodes,
    })
}

fn blocker(reason: Reason, remedy: impl Into<String>) -> Blocker {
    Blocker {
        reason: Some(reason),
        remedy: remedy.into(),
    }
}

fn summary(blocker: &Blocker) -> String {
    let what = match blocker.reason.as_ref() {
        Some(Reason::LargerThanCluster(r)) => {
            format!(
                "the job needs {}, but the cluster's target is {}", count(r.wanted, "node"), r.target
            )
        }
        Some(Reason::LargerThanNode(r)) => {
            format!(
                "the job needs {} per node, but the largest node has {}",
                amount(r.wanted, &r.resource), r.largest
            )
        }
        Some(Reason::NotEnoughNodes(r)) => nodes::summary(r),
        Some(Reason::BehindOthers(r)) => {
            format!("the job is queued behind {}, starting with {}", plural::count(r.jobs, "job"), r.first)
        }
        Some(Reason::EndingPreviousAttempt(r)) => {
            format!(
                "attempt {} is still stopping on {}",
                r.attempt,
                r.nodes.join(", ")
            )
        }
        Some(Reason::WaitingForJobs(r)) => {
            let named: Vec<&str> = r.jobs.iter().take(3).map(String::as_str).collect();
            let more = r.jobs.len().saturating_sub(named.len());
            let named = named.join(", ");
            if more > 0 {
                let more = plural::count(more as u64, "more job");
                format!("the job is waiting for {named} and {more}")
            } else {
                format!("the job is waiting for {named}")
            }
        }
        Some(Reason::OverQuota(r)) => limits::summary(r),
        Some(Reason::ArrayLimit(r)) => format!(
            "the job's array has {} and allows {} at a time",
            count(r.running, "running job"), r.max_running_jobs
        ),
        Some(Reason::RoomKept(_)) => {
            "the job's nodes have an upcoming reservation, and the job might still be running by then".to_owned()
        }
        Some(Reason::SharedNodes(r)) if r.returning > 0 && r.share == 0 => format!(
            "{} has waited for a day, and is getting {} from other clusters",
            r.workspace, count(r.returning, "node")
        ),
        Some(Reason::SharedNodes(r)) if r.returning > 0 => format!(
            "{} is getting back {} that other workspaces borrowed",
            r.workspace, count(r.returning, "node")
        ),
        Some(Reason::SharedNodes(r)) => format!(
            "{} has {}, its share is {}, and other workspaces have the rest",
            r.workspace, count(r.nodes, "shared node"), r.share
        ),
        Some(Reason::ClusterDeleting(r)) => format!("{} is being deleted", r.cluster),
        Some(Reason::WaitingForStorage(r)) => {
            let service = if r.is_directory_service { "the directory service" } else { "storage" };
            format!("the job is waiting for {service}: {}", r.message.trim_end_matches('.'))
        }
        Some(Reason::WaitingAfterFailures(r)) => {
            format!("{}, until {}", r.message, time::readable(&r.end_time.unwrap_or_default()))
        }
        Some(Reason::SitePaused(pause)) => outage::describe(pause),
        Some(Reason::NoSuitableNodes(r)) => r.message.clone(),
        Some(Reason::WaitingForSet(r)) => r.message.clone(),
        Some(Reason::BeginTime(begin)) => format!("the job's begin time is {}", time::readable(begin)),
        Some(Reason::Held(_)) => "the job is held".to_owned(),
        None => "unknown".to_owned(),
    };
    format!("{what}; {}", blocker.remedy)
}

/// What helps against a limit.
fn limit_remedy(reason: &Reason) -> String {
    match reason {
        Reason::SitePaused(_) => {
            "no job starts until an operator runs `trainyard resume`".to_owned()
        }
        Reason::WaitingForStorage(wait) if wait.is_directory_service => {
            "it is retried within 30 s, until the service responds or the job is cancelled"
                .to_owned()
        }
        Reason::WaitingForStorage(_) => {
            "it is retried within 30 s, until the storage responds or the job is cancelled"
                .to_owned()
        }
        Reason::WaitingAfterFailures(wait) if wait.node.is_empty() => {
            "no action is needed; `trainyard job logs` shows why it failed".to_owned()
        }
        Reason::WaitingAfterFailures(_) => "it can start on another node meanwhile".to_owned(),
        Reason::ArrayLimit(_) => "the job starts when another job of its array finishes".to_owned(),
        Reason::OverQuota(over) => limits::remedy(over),
        Reason::WaitingForSet(_) => "it starts when all its jobs have free nodes".to_owned(),
        _ => String::new(),
    }
}

fn state_summary(job: &Job, explanation: &JobExplanation) -> String {
    let (location, preparing) = (&explanation.location, &explanation.preparing_nodes);
    match job.execution_state() {
        ExecutionState::Running if !preparing.is_empty() => {
            let nodes = host_list::compress(preparing.iter().map(|node| last_segment(node)));
            format!("the job is starting on {location}, and waits for {nodes} to prepare it")
        }
        ExecutionState::Running if !location.is_empty() => {
            format!("the job is running on {location}")
        }
        ExecutionState::Running => "the job is running".to_owned(),
        ExecutionState::Terminating => "the job is stopping".to_owned(),
        ExecutionState::Succeeded if is_late_replica(job) => {
            "the job was cancelled, because its set finished before it could restart".to_owned()
        }
        ExecutionState::Succeeded => "the job has succeeded".to_owned(),
        ExecutionState::Failed if is_cancelled(job) => "the job was cancelled".to_owned(),
        ExecutionState::Failed => {
            "the job has failed; run `trainyard job show` to see why".to_owned()
        }
        ExecutionState::Queued | ExecutionState::Unspecified => "the job is queued".to_owned(),
    }
}
