//! Layer 6: decides which nodes clusters take from the pool, and which jobs start on which nodes.
//! May use the layers from `model` to `query`.
//!
//! [`plan`] first asks `verdicts` about finished attempts, and then runs these stages in order:
//!
//! | stage | file | decides |
//! |---|---|---|
//! | 1 | `pool/targets`, `pool/set_nodes` | how many nodes each auto-scaling cluster needs |
//! | | `pool/growth`, `pool/releases` | which nodes clusters take from the pool, and which they return |
//! | | `pool/suitable_nodes` | which pool nodes meet the hardware requirements of a cluster's jobs |
//! | | `pool/shares`, `pool/reclaim` | each workspace's share of the pool, and which borrowed nodes are returned |
//! | | `pool/turns`, `pool/turn_demand` | which nodes are drained for a job that has lacked nodes for a day |
//! | | `pool/unwanted`, `pool/spares` | which free pool nodes a cluster takes, so that its jobs can leave failing nodes |
//! | | `replacements` | replacement nodes for elastic jobs that lost a node |
//! | 2 | `queue/order` | the order of each queue: priority, then the cluster's `policy`, then age |
//! | | `queue/team_usage`, `guarantees` | how much each workspace uses of a shared cluster, and of its guarantee |
//! | | `queue/quota_claims` | for which waiting jobs quota is reserved |
//! | 3, 4 | `nodes/fit` | which nodes have capacity for a job, and which of them it gets: all or none |
//! | | `nodes/selection` | which nodes meet a job's hardware requirements |
//! | | `nodes/suspects`, `queue/avoidance` | which nodes a job avoids, or uses last after failures |
//! | | `nodes/team_nodes` | which nodes are reserved for one workspace |
//! | 5 | `queue/walk` | which jobs start, which wait with a reservation, and which are backfilled |
//! | | `queue/cluster_choice` | in which of its clusters a job starts |
//! | | `queue/set_turn`, `queue/spanning_sets`, `nodes/packing` | whether all jobs of a set start, or none |
//! | | `queue/reservations` | which nodes stay reserved between plans, and which job is overdue |
//! | | `queue/restarts`, `queue/holds` | which nodes are held for a job that has failed and runs again |
//! | | `queue/short_jobs`, `queue/trials` | which short jobs and trials start out of turn, and which trials continue |
//! | 6 | `queue/preemption` | which running jobs are preempted for a higher priority or for a guarantee |
//! | | `queue/idle_gpus` | which jobs are stopped because their GPUs are idle |
//!
//! The walk of stage 5 is also used by `immediate_start` for a job that is being created, by
//! `queue/position` for one job's queue position, and by `queue/forecast` for the start times of a
//! whole queue.
//!
//! The cost of a plan depends on what has changed, not on the size of the state. `state::index`
//! keeps nodes, queues and end times up to date, and `nodes/availability` looks ahead only when a
//! job has to wait.
//!
//! `run_time` estimates how long jobs run, and `nodes/cluster_size` computes the largest size that
//! a cluster can reach. A job that needs more is skipped, because only an administrator can make it
//! fit. A plan is only a proposal: `apply` verifies each part against the current state.

mod guarantees;
mod immediate_start;
pub(crate) mod nodes;
mod policy;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod replacements;
pub(crate) mod run_time;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Job};
use trainyard_shared::job::set;
use trainyard_store::v1::{ApplyPlan, Start, StartNode};

use crate::model::time;
use crate::placement::pool::growth::{Growth, grow_clusters, pooled};
use crate::placement::pool::unwanted::Unwanted;
use crate::placement::pool::{releases, spares, targets};
use crate::placement::queue::cluster_choice::{Alternatives, Turn};
use crate::placement::queue::idle_gpus::IdleJobs;
use crate::placement::queue::preemption::{evictions, stranded_services};
use crate::placement::queue::quota_claims::admission;
use crate::placement::queue::walk::{Decision, Walk};
use crate::placement::replacements::replacements;
use crate::rules::{node_reservations, scaling, teams};
use crate::state::State;
use crate::verdicts;

pub use immediate_start::start_with;

/// Most starts in one plan, and most nodes that they take: bounds the size of a command. The loop
/// plans again until nothing is left.
const MAX_STARTS: usize = 1024;
const MAX_PARTS: usize = 4096;

/// Jobs of a queue for which a plan looks whether others must be preempted.
const ASKING: u32 = 16;

/// What to do now. `unresponsive` nodes (by the leases) get nothing new.
pub fn plan(state: &State, unresponsive: &BTreeSet<String>, now: &Timestamp) -> ApplyPlan {
    // Verdicts change who waits and where jobs may start, so the freed nodes wait for them.
    let verdicts = verdicts::decide(state, now);
    if !is_empty(&verdicts) {
        return verdicts;
    }
    let mut admission = admission(state, |node| unresponsive.contains(node), now);
    let targets = targets::targets(state, now, &admission);
    let Growth {
        assignments,
        lacking,
        reclaimed,
        turn,
    } = grow_clusters(state, unresponsive, &admission, now);
    // Only when no node is moving, because two clusters could otherwise count on the same node.
    let moves = !assignments.is_empty() || !reclaimed.is_empty();
    let releases = if moves {
        reclaimed
    } else {
        pooled(state, &lacking, &admission, now)
    };
    let dedicated: Vec<(&Cluster, u32)> = lacking
        .iter()
        .map(|lacks| (lacks.cluster, lacks.nodes))
        .filter(|(cluster, _)| !scaling::is_low_priority(cluster))
        .collect();
    let mut releases = releases::releases(state, &targets, &dedicated, releases, now);
    releases.retain(|release| !turn.as_ref().is_some_and(|turn| turn.keeps(&release.node)));
    let due = state
        .indexes
        .deferred
        .iter()
        .take_while(|(begin, _)| *begin <= now.seconds);
    let mut plan = ApplyPlan {
        assignments,
        releases,
        targets,
        preemptions: evictions(state, now),
        due_jobs: due
            .take(MAX_STARTS)
            .map(|(_, job)| job.to_string())
            .collect(),
        ..ApplyPlan::default()
    };
    if turn.is_none() {
        spares::add(&mut plan, state, (&lacking, unresponsive), &admission, now);
    }
    state.remove_suspended(&mut plan);
    if state.pause().is_some() {
        return plan;
    }
    let leaving: BTreeSet<String> = plan.releases.iter().map(|r| r.node.clone()).collect();
    plan.replacements = replacements(state, unresponsive, &leaving, &mut admission, now);
    let given: BTreeSet<&str> = plan
        .replacements
        .iter()
        .filter_map(|replacement| Some(replacement.node.as_ref()?.node.as_str()))
        .chain(leaving.iter().map(String::as_str))
        .collect();
    let mut parts = 0;
    let absent = |node: &str| unresponsive.contains(node) || given.contains(node);
    plan.trial_ends = queue::trials::ends(state, |node| unresponsive.contains(node), now);
    let mut alternatives = Alternatives::new(state, now, &absent);
    let spanning = Arc::clone(&admission.spanning_sets);
    // If this plan takes one of the set's nodes, the next plan decides again.
    let mut nodes = spanning.starts.iter().flat_map(|start| &start.nodes);
    if !nodes.any(|part| absent(&part.node)) {
        plan.starts.clone_from(&spanning.starts);
        plan.queue_reservations.clone_from(&spanning.reservations);
    }
    for name in state
        .indexes
        .queues
        .keys()
        .take_while(|_| spanning.starts.is_empty())
    {
        let Some(cluster) = state.clusters.get(name) else {
            continue;
        };
        // The next plan has, or can take, other nodes than those on which attempts have failed.
        let may_grow = plan.targets.iter().any(|it| it.cluster == *name)
            || plan.assignments.iter().any(|it| it.cluster == *name);
        if may_grow && !Unwanted::of(state, cluster).is_empty() {
            continue;
        }
        let mut walk = Walk::new(state, cluster, now, absent);
        walk.may_grow = may_grow;
        if teams::is_shared(cluster) {
            walk.planned = Some(Arc::new(guarantees::planned(state, &plan)));
        }
        let is_unplaced = |job| alternatives.is_unplaced(name, job, &plan.starts, &admission);
        if let Some((starts, reservations)) = walk.overtake(&admission, is_unplaced) {
            plan.starts.extend(starts);
            plan.queue_reservations.extend(reservations);
            break;
        }
        if let Some(reservations) = walk.close_in(&admission) {
            plan.queue_reservations.push(reservations);
            break;
        }
        // Jobs for which others may be preempted.
        let mut asking = if queue::preemption::preempts(state, cluster) {
            ASKING
        } else {
            0
        };
        let mut idle = IdleJobs::of(state, cluster, &plan, now, absent);
        if asking == 0 && !idle.is_searching() && (walk.is_over() || walk.fits_nobody()) {
            continue;
        }
        let mut users = queue::quota_claims::Users::new(state, cluster, &walk);
        let mut queue = walk.queue(now);
        let stopped = plan.preemptions.len() + plan.idle_stops.len();
        while let Some(waits) = queue.next() {
            if plan.starts.len() >= MAX_STARTS || parts >= MAX_PARTS {
                break;
            }
            let may_stop = asking > 0 || idle.is_searching();
            if !may_stop && walk.is_done(&admission) {
                break;
            }
            idle.count();
            match alternatives.turn(name, waits.job, &plan.starts, &admission) {
                Turn::Consider => {}
                Turn::Skip => continue,
                Turn::Stop => break,
            }
            let decision = walk.next(&waits, &mut admission);
            let may_preempt = decision == Decision::Waits && set::name(waits.job.model()).is_none();
            // One plan stops jobs for one waiting job, which may be queued in several clusters.
            if may_preempt
                && idle.is_searching()
                && plan.idle_stops.is_empty()
                && !alternatives.starts_elsewhere(name, waits.job, &admission)
            {
                plan.idle_stops = idle.stop_for(&mut walk, &waits);
                if !plan.idle_stops.is_empty() {
                    break;
                }
            }
            match decision {
                Decision::Starts(_) if waits.starts_with_set() => {
                    let starts = walk.take_starts(&waits);
                    parts += starts.iter().map(|start| start.nodes.len()).sum::<usize>();
                    plan.starts.extend(starts);
                }
                Decision::Starts(nodes) => {
                    parts += nodes.len();
                    plan.starts.push(start(waits.job, nodes));
                }
                Decision::Waits
                    if may_preempt
                        && asking > 0
                        && alternatives.may_preempt(name, waits.job, &admission) =>
                {
                    asking -= 1;
                    let preemptions = walk.preempt_for(&waits);
                    if !preemptions.is_empty() {
                        // The next plan continues behind that job, and respects its claim.
                        plan.preemptions.extend(preemptions);
                        break;
                    }
                }
                Decision::Limited(_) if users.is_held_back(&waits, &mut admission) => {
                    queue.skip_user()
                }
                Decision::Waits | Decision::Limited(_) | Decision::NeverFits => {}
            }
        }
        if !walk.started.is_empty() || plan.preemptions.len() + plan.idle_stops.len() > stopped {
            plan.queue_reservations.extend(walk.remembered(&admission));
        }
    }
    if let Some(turn) = turn.filter(|_| !is_empty(&plan)) {
        turn.record(state, &mut plan);
    }
    if is_empty(&plan) {
        plan.preemptions = stranded_services(state, now);
    }
    plan
}

/// Whether there is nothing to do.
pub fn is_empty(plan: &ApplyPlan) -> bool {
    plan.assignments.is_empty()
        && plan.starts.is_empty()
        && plan.releases.is_empty()
        && plan.targets.is_empty()
        && plan.replacements.is_empty()
        && plan.preemptions.is_empty()
        && plan.idle_stops.is_empty()
        && plan.trial_ends.is_empty()
        && plan.queue_reservations.is_empty()
        && plan.verdicts.is_empty()
        && plan.attempt_verdicts.is_empty()
        && plan.node_effects.is_empty()
        && plan.due_jobs.is_empty()
}

/// Remembers the last plan, so that the same one is never proposed twice in a row: what did not
/// change the state the first time will not the second time.
#[derive(Debug, Default)]
pub struct Planner {
    last: ApplyPlan,
}

/// What the leader does with a plan.
#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    /// Propose it, and plan again once it is applied.
    Propose(ApplyPlan),
    /// There is nothing to do before a change.
    Wait,
    /// It had no effect when it was applied (a bug): wait for a change.
    Stuck(ApplyPlan),
}

impl Planner {
    /// Judges a new plan.
    pub fn next(&mut self, plan: ApplyPlan) -> Next {
        if is_empty(&plan) {
            self.last = ApplyPlan::default();
            Next::Wait
        } else if plan == self.last {
            self.last = ApplyPlan::default();
            Next::Stuck(plan)
        } else {
            self.last.clone_from(&plan);
            Next::Propose(plan)
        }
    }

    /// The last plan never reached the log.
    pub fn dropped(&mut self) {
        self.last = ApplyPlan::default();
    }
}

/// When time alone will next give the plan something to do; `None`: only a change of the state can.
pub fn next_change(state: &State, now: &Timestamp) -> Option<Timestamp> {
    let mut begins = state.indexes.deferred.iter().map(|(begin, _)| *begin);
    let changes = [
        begins
            .find(|begin| *begin > now.seconds)
            .map(|seconds| Timestamp { seconds, nanos: 0 }),
        targets::next_change(state, now),
        replacements::next_change(state, now),
        state.next_quota_period(now),
        node_reservations::next_change(state, now),
        verdicts::next_change(state, now),
        nodes::suspects::next_change(state, now.seconds)
            .map(|seconds| Timestamp { seconds, nanos: 0 }),
        queue::idle_gpus::next_change(state, now),
        queue::trials::next_change(state, now.seconds)
            .map(|seconds| Timestamp { seconds, nanos: 0 }),
        queue::preemption::next_change(state, now.seconds)
            .map(|seconds| Timestamp { seconds, nanos: 0 }),
    ];
    changes.into_iter().flatten().min_by_key(time::key)
}

fn start(job: &Job, nodes: Vec<StartNode>) -> Start {
    Start {
        job: job.name.clone(),
        uid: job.uid.clone(),
        nodes,
        ..Start::default()
    }
}

/// Rebuilds the indexes that placement reads, as if the state had just been loaded. For tests and
/// benchmarks.
pub fn note_anew(state: &mut State) {
    state.rebuild_fleets();
    state.rebuild_job_indexes();
}
