//! Why a job waits: every blocker with its counts, the dominant one first, and what would unblock it. Typed, so
//! that a command line, a page and a program can each say it in their own way.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptOutcome, AttemptPhase, BatchAiError, BehindOthers, Blocker, Cluster, ClusterDeleting,
    EndingPreviousAttempt, EstimateBasis, ExecutionState, Job, JobExplanation, JobHeld, JobSpec,
    LargerThanCluster, LargerThanNode, NodeState, NotEnoughNodes, RoomKept, SharedNodes,
    StartEstimate, WaitingForJobs, blocker::Reason,
};

use crate::admission::Admission;
use crate::attempt::phase_of;
use crate::capacity;
use crate::facts::{cluster_of, node_is_involved, workspace_of};
use crate::location;
use crate::placement::{Bounds, Found, Look, are_shares_set, grow_clusters, look};
use crate::scale;
use crate::state::State;
use crate::state::nodes_of;
use crate::windows;

impl State {
    /// Explains `job` (a resource name). `unresponsive` nodes count as unusable. `None`: no such job.
    pub fn explain(
        &self,
        job: &str,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<JobExplanation> {
        let job = &*self.jobs.lean(job)?;
        let mut explanation = JobExplanation {
            job: job.name.clone(),
            execution_state: job.execution_state,
            ..JobExplanation::default()
        };
        if job.execution_state() != ExecutionState::Queued {
            explanation.location = location::of(self, job);
            explanation.summary = state_summary(job, &explanation.location);
            return Some(explanation);
        }
        explanation.preemption = preemption(job);
        let cluster = self.clusters.get(cluster_of(job));
        let absent = |node: &str| unresponsive.contains(node);
        let look = cluster.and_then(|cluster| look(self, cluster, &job.name, absent, now));
        explanation.blockers = self.blockers(job, cluster, unresponsive, look.as_ref(), now);
        explanation.summary = explanation
            .blockers
            .first()
            .map_or_else(|| "it will start at once".to_owned(), summary);
        if let Some(look) = look {
            explanation.queue_position = look.place;
            explanation.queue_length = look.length;
            if let Some(estimate) = &look.estimate {
                explanation.summary.push_str(&expectation(estimate, now));
            }
            explanation.estimated_start = look.estimate;
            explanation.starts_now_with = look.options;
        }
        Some(explanation)
    }

    fn blockers(
        &self,
        job: &Job,
        cluster: Option<&Cluster>,
        unresponsive: &BTreeSet<String>,
        look: Option<&Look>,
        now: &Timestamp,
    ) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        if !job.waiting_for.is_empty() {
            blockers.push(blocker(
                Reason::WaitingForJobs(WaitingForJobs {
                    jobs: job.waiting_for.clone(),
                }),
                "it is queued when they have ended as dependsOn asks, and fails if one cannot any more",
            ));
            return blockers;
        }
        if job.held {
            blockers.push(blocker(
                Reason::Held(JobHeld {}),
                "trainyard job release lets it start",
            ));
            return blockers;
        }
        if job.awaits_recovery {
            blockers.push(blocker(
                Reason::Held(JobHeld {}),
                "nothing to do: it was restored from a backup and is released automatically once it cannot still be running on a node; \
                 trainyard status says when",
            ));
            return blockers;
        }
        if let Some(ending) = ending_attempt(job) {
            blockers.push(blocker(
                Reason::EndingPreviousAttempt(ending),
                "nothing to do: it is queued again when those nodes have ended their tasks",
            ));
        }
        let (Some(spec), Some(held)) = (job.spec.as_ref(), cluster) else {
            return blockers;
        };
        if scale::is_deleting(held) {
            blockers.push(blocker(
                Reason::ClusterDeleting(ClusterDeleting {
                    cluster: held.name.clone(),
                }),
                "create the job again on another cluster",
            ));
            return blockers;
        }
        let fewest = capacity::fewest_nodes(spec);
        if let Some(reason) = larger_than_all(spec, fewest, held, Bounds::of(self, held)) {
            blockers.push(reason);
            return blockers;
        }
        let Some(look) = look else {
            return blockers;
        };
        match &look.found {
            Found::Starts(_) => return blockers,
            Found::Limited(reason) => {
                let remedy = limit_remedy(reason);
                blockers.push(blocker(reason.clone(), remedy));
            }
            Found::NeverFits | Found::Waits => {}
        }
        if look.free < fewest {
            blockers.extend(self.shared_nodes(held, fewest, unresponsive, now));
            blockers.push(self.not_enough(job, spec, look, held, unresponsive, now));
        }
        let has_room = look.found == Found::Waits && look.free >= fewest;
        if let Some(seconds) = look.kept_from.filter(|_| has_room && look.first.is_none()) {
            blockers.push(blocker(
                Reason::RoomKept(RoomKept {
                    from: Some(Timestamp { seconds, nanos: 0 }),
                }),
                "it starts now with a maxWallClockTime that is over by then",
            ));
        }
        if let Some(first) = &look.first {
            blockers.push(blocker(
                Reason::BehindOthers(BehindOthers {
                    jobs: look.before,
                    first: first.clone(),
                }),
                format!("it moves up when {first} starts; a higher schedulingPriority passes it"),
            ));
        }
        blockers
    }

    /// How the workspace stands whose cluster lacks nodes that it shares with others, as plans find it.
    fn shared_nodes(
        &self,
        cluster: &Cluster,
        fewest: u32,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Option<Blocker> {
        scale::auto(cluster)?;
        let growth = grow_clusters(self, unresponsive, &Admission::new(self, now), now);
        let mut lacking = growth.lacking.iter();
        let found = lacking.find(|lacks| lacks.cluster.name == cluster.name)?;
        let sharing = found.sharing?;
        let remedy = if sharing.returning > 0 {
            "it starts when they are there"
        } else if sharing.others_borrow
            && sharing.nodes.saturating_add(fewest) <= sharing.share
            && !are_shares_set(self)
        {
            "others give nodes back while jobs run only once a workspace has a weight or a guarantee: see trainyard workspace update"
        } else if sharing.others_borrow && sharing.nodes.saturating_add(fewest) <= sharing.share {
            "others give nodes back once their jobs have run for the minimum run time of their cluster"
        } else {
            "it starts when others leave nodes, or with a greater weight or guarantee of the workspace"
        };
        let reason = Reason::SharedNodes(SharedNodes {
            workspace: workspace_of(&cluster.name).to_owned(),
            nodes: sharing.nodes,
            share: sharing.share,
            returning: sharing.returning,
        });
        Some(blocker(reason, remedy))
    }

    fn not_enough(
        &self,
        job: &Job,
        spec: &JobSpec,
        look: &Look,
        cluster: &Cluster,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Blocker {
        let (part, wanted) = (capacity::Part::of(spec), capacity::fewest_nodes(spec));
        let free = look.free;
        let mut found = NotEnoughNodes {
            wanted,
            free,
            avoided: u32::try_from(look.avoided.len()).unwrap_or(u32::MAX),
            ..NotEnoughNodes::default()
        };
        let closed = |node| {
            windows::closed(node, workspace_of(&job.name), now)
                .or_else(|| windows::closed_to_teams(self, node, now))
        };
        let mut why = None;
        let mut staying = 0;
        for node in nodes_of(self, &cluster.name) {
            if node.leaving {
                found.leaving += 1;
                continue;
            }
            staying += 1;
            match node.state() {
                NodeState::Ready if closed(node).is_some() => {
                    found.reserved += 1;
                    why = closed(node).map(|kept| kept.reason.as_str());
                }
                NodeState::Ready if !unresponsive.contains(&node.name) => {
                    let held = self.indexes.holdings.get(&node.name);
                    let free = capacity::free(node, held);
                    let gpus = u32::try_from(free.gpus.len()).unwrap_or(u32::MAX);
                    let short = if part.whole_node || capacity::has(part, &free) {
                        None
                    } else if gpus < part.gpus {
                        Some(&mut found.too_few_gpus)
                    } else if free.cpus < part.cpus {
                        Some(&mut found.too_few_cpus)
                    } else {
                        Some(&mut found.too_little_memory)
                    };
                    if let Some(short) = short {
                        *short += 1;
                    }
                }
                NodeState::Ready => {
                    found.silent += 1;
                    found.unusable += 1;
                }
                NodeState::Preparing => found.preparing += 1,
                NodeState::Cleaning
                | NodeState::Lost
                | NodeState::Unusable
                | NodeState::Unspecified => found.unusable += 1,
            }
        }
        // What a cluster that scales by itself has not asked for yet, it will ask for in the next plan.
        let goal = match scale::auto(cluster) {
            Some(_) => scale::ceiling(cluster).min(scale::goal(cluster).max(wanted)),
            None => scale::goal(cluster),
        };
        found.missing = goal.saturating_sub(staying);
        found.busy = staying
            .saturating_sub(free)
            .saturating_sub(found.avoided)
            .saturating_sub(found.unusable)
            .saturating_sub(found.reserved)
            .saturating_sub(found.preparing);
        // Waiting helps only if the nodes that are in service are enough.
        let in_service = free
            .saturating_add(found.busy)
            .saturating_add(found.preparing);
        let is_short = in_service < wanted && found.reserved + found.unusable > 0;
        let remedy = if let Some(node) = look.avoided.first() {
            format!(
                "it avoids {node}, where it or similar jobs failed, and starts when another node is free or that wait ends; trainyard job show lists its attempts"
            )
        } else if found.busy > 0 && !is_short {
            "it starts when running jobs end".to_owned()
        } else if found.preparing > 0 && !is_short {
            "it starts when the nodes are set up; trainyard node list says how far they are"
                .to_owned()
        } else if found.reserved > 0 {
            let why = why
                .filter(|why| !why.is_empty())
                .unwrap_or("no reason given");
            format!("it starts when its nodes are not reserved for others any more ({why})")
        } else if found.unusable > 0 && found.unusable == found.silent {
            // `node list` calls a node silent only after several heartbeats, while placement skips it as soon as it disconnects.
            "it starts when the agents of its nodes answer again".to_owned()
        } else if found.unusable > 0 {
            "repair the unusable nodes; trainyard node list says what is wrong with them".to_owned()
        } else {
            format!(
                "connect {} more nodes: start trainyard-agent on hosts of the cluster's class; {}",
                found.missing,
                self.what_the_pool_lacks(cluster)
            )
        };
        blocker(Reason::NotEnoughNodes(found), remedy)
    }
}

/// Why the last attempt of a job that waits was ended, if it had to give way.
fn preemption(job: &Job) -> Option<BatchAiError> {
    let last = job.attempts.last()?;
    let gave_way = last.outcome() == AttemptOutcome::Preempted;
    last.errors.first().filter(|_| gave_way).cloned()
}

/// The job asks for more than its cluster will ever have.
fn larger_than_all(
    spec: &JobSpec,
    fewest: u32,
    cluster: &Cluster,
    bounds: Bounds,
) -> Option<Blocker> {
    if !bounds.exclude(spec) {
        return None;
    }
    let most = bounds.nodes;
    if fewest > most {
        let short = cluster.name.rsplit('/').next().unwrap_or(&cluster.name);
        let limit = match scale::auto(cluster) {
            Some(_) => "maximum",
            None => "target",
        };
        return Some(blocker(
            Reason::LargerThanCluster(LargerThanCluster {
                wanted: fewest,
                target: most,
            }),
            format!("raise the {limit} of cluster {short} to {fewest}, or ask for fewer nodes"),
        ));
    }
    let (part, most) = (capacity::Part::of(spec), bounds.largest);
    let (wanted, largest, resource, name) = if part.gpus > most.gpus {
        (part.gpus, most.gpus, "", "GPUs")
    } else if part.cpus > most.cpus {
        (part.cpus, most.cpus, "cpus", "processors")
    } else {
        (part.memory_gb, most.memory_gb, "memoryGB", "GB of memory")
    };
    Some(blocker(
        Reason::LargerThanNode(LargerThanNode {
            wanted,
            largest,
            resource: resource.to_owned(),
        }),
        format!("ask for at most {largest} {name} of each node, or for more nodes"),
    ))
}

/// When the job is expected to start, as the end of a sentence.
fn expectation(estimate: &StartEstimate, now: &Timestamp) -> String {
    let at = estimate.time.unwrap_or_default().seconds;
    let left = at.saturating_sub(now.seconds).max(0);
    let span = match left {
        0..120 => format!("{left} s"),
        120..7_200 => format!("{} min", left / 60),
        7_200..172_800 => format!("{} h", left / 3_600),
        _ => format!("{} days", left / 86_400),
    };
    match estimate.basis() {
        EstimateBasis::Limit => format!("; it starts within {span}"),
        EstimateBasis::Learned => {
            format!("; it should start in about {span}, as earlier jobs went")
        }
        EstimateBasis::Guess | EstimateBasis::Unspecified => {
            format!("; it may start in {span}, but nothing is known of the jobs before it")
        }
    }
}

fn ending_attempt(job: &Job) -> Option<EndingPreviousAttempt> {
    let attempt = job
        .attempts
        .last()
        .filter(|a| a.phase() != AttemptPhase::Ended)?;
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
                "it wants {} nodes and the cluster's target is {}",
                r.wanted, r.target
            )
        }
        Some(Reason::LargerThanNode(r)) => {
            let name = match r.resource.as_str() {
                "" => "GPUs",
                resource => resource,
            };
            format!(
                "it wants {} {name} of each node and the largest node has {}",
                r.wanted, r.largest
            )
        }
        Some(Reason::NotEnoughNodes(r)) => {
            let counts = [
                (r.busy, "busy"),
                (r.avoided, "avoided"),
                (r.reserved, "reserved for others"),
                (r.preparing, "being set up"),
                (r.leaving, "leaving"),
                (r.unusable, "unusable"),
                (r.missing, "not there"),
            ];
            let counts = counts.iter().filter(|(count, _)| *count > 0);
            let counts: String = counts
                .map(|(count, what)| format!(", {count} {what}"))
                .collect();
            let free = r.free;
            match r.wanted {
                1 => format!("it wants a node: {free} free{counts}"),
                wanted => format!("it wants {wanted} nodes: {free} free{counts}"),
            }
        }
        Some(Reason::BehindOthers(r)) => {
            format!("{} jobs wait before it, {} first", r.jobs, r.first)
        }
        Some(Reason::EndingPreviousAttempt(r)) => {
            format!(
                "attempt {} is still being ended on {}",
                r.attempt,
                r.nodes.join(", ")
            )
        }
        Some(Reason::WaitingForJobs(r)) => {
            let named: Vec<&str> = r.jobs.iter().take(3).map(String::as_str).collect();
            let more = r.jobs.len().saturating_sub(named.len());
            let named = named.join(", ");
            if more > 0 {
                format!("it waits for {named} and {more} more jobs")
            } else {
                format!("it waits for {named}")
            }
        }
        Some(Reason::OverQuota(r)) => format!(
            "{} {} of {} are used by {}",
            r.used, r.limit_name, r.limit, r.quota
        ),
        Some(Reason::ArrayLimit(r)) => format!(
            "{} jobs of its array run and {} may",
            r.running, r.max_running_jobs
        ),
        Some(Reason::RoomKept(_)) => {
            "its nodes are reserved from some time on, and it may run for longer".to_owned()
        }
        Some(Reason::SharedNodes(r)) if r.returning > 0 => format!(
            "nodes that others borrowed come back to {}: {}",
            r.workspace, r.returning
        ),
        Some(Reason::SharedNodes(r)) => format!(
            "{} has {} shared nodes, its share is {}, and others have the rest",
            r.workspace, r.nodes, r.share
        ),
        Some(Reason::ClusterDeleting(r)) => format!("{} is being deleted", r.cluster),
        Some(Reason::WaitingForStorage(r)) => {
            format!("it waits for storage: {}", r.message.trim_end_matches('.'))
        }
        Some(Reason::Held(_)) => "it is held".to_owned(),
        None => "unknown".to_owned(),
    };
    format!("{what}; {}", blocker.remedy)
}

/// What helps against a limit.
fn limit_remedy(reason: &Reason) -> String {
    match reason {
        Reason::WaitingForStorage(_) => {
            "it is tried again within 30 s, until the storage answers or the job is cancelled"
                .to_owned()
        }
        Reason::ArrayLimit(_) => "it starts when another job of its array ends".to_owned(),
        _ => "it starts when others have ended, or when the administrator raises the limit"
            .to_owned(),
    }
}

fn state_summary(job: &Job, location: &str) -> String {
    match job.execution_state() {
        ExecutionState::Running if !location.is_empty() => format!("it runs on {location}"),
        ExecutionState::Running => "it runs".to_owned(),
        ExecutionState::Terminating => "it is being ended".to_owned(),
        ExecutionState::Succeeded => "it has succeeded".to_owned(),
        ExecutionState::Failed => "it has failed; trainyard job show says why".to_owned(),
        ExecutionState::Queued | ExecutionState::Unspecified => "it waits".to_owned(),
    }
}
