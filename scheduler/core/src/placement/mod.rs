//! Decides which nodes clusters take from the pool and which jobs start where.
//!
//! Stages, in the order in which they run, one a file:
//!
//! | stage | file | what |
//! |---|---|---|
//! | 1 | `pool` | clusters that scale by themselves get their goals; those above theirs let nodes go, those below take fitting ones |
//! | | `intake` | auto-scaling clusters take only nodes that meet the hardware requirements of their jobs |
//! | | `shares` | how many of the nodes that clusters share each workspace can count on |
//! | | `reclaim` | what others have borrowed of that comes back |
//! | | `replace` | jobs that go on without a lost node get another |
//! | 2 | `order` | the queue of each cluster: priority, then what its `policy` says, then age |
//! | | `teams` | what each workspace holds of a cluster that several use |
//! | 3, 4 | `room` | which nodes have room for a part of a job, and which of them a gang gets: all or none |
//! | | `topology` | of the nodes with room, those of the fewest switches |
//! | | `selection` | which nodes meet the hardware requirements of a job |
//! | | `suspects` | nodes on which jobs failed: which ones a job avoids, and which are quarantined |
//! | | `kept_quota` | for which waiting jobs quota is kept; `demand` says what each user's jobs ask for |
//! | 5 | `queue` | who starts, who waits with a reservation, and who may pass |
//! | | `alternatives` | in which of its clusters a job starts |
//! | | `reservations` | which nodes stay reserved from plan to plan, and which job is overdue |
//! | 6 | `preempt` | which running jobs are stopped for a job of a higher priority, or for a guarantee |
//! | | `early` | the same walk for a job that is about to be made |
//! | | `look` | the same walk as seen by one job, for explanations |
//! | | `forecast` | the same walk for all jobs of a queue, with the start of each |
//!
//! A plan costs what has changed, not what there is: `fleet`, `departures` and `line` are kept as the state changes and hold what it needs to
//! know of nodes, of the ends of what runs there, and of queues; `ahead` looks into the future once somebody must wait for it.
//!
//! `length` says how long jobs are expected to run, `bounds` what a cluster will ever have. A job that asks for more is passed over, since
//! waiting for it would wait for an administrator. The plan is only a proposal: `apply` verifies each part against the state it meets.

mod immediate_start;
pub(crate) mod nodes;
mod policy;
pub(crate) mod pool;
pub(crate) mod queue;
mod replacements;
mod run_time;

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::store::v1::{ApplyPlan, Start, StartNode};
use trainyard_proto::v1::{Cluster, Job};

use crate::model::time;
use crate::placement::pool::growth::{Growth, grow_clusters, pooled};
use crate::placement::pool::{releases, targets};
use crate::placement::queue::cluster_choice::{Alternatives, Turn};
use crate::placement::queue::preemption::evictions;
use crate::placement::queue::quota_claims::admission;
use crate::placement::queue::walk::{Decision, Walk};
use crate::placement::replacements::replacements;
use crate::rules::{node_reservations, scaling};
use crate::state::State;

pub use immediate_start::start_with;

/// Most starts in one plan, and most nodes that they take: bounds the size of a command. The loop plans again until nothing is left.
const MAX_STARTS: usize = 1024;
const MAX_PARTS: usize = 4096;

/// Jobs of a queue for which a plan looks whether others must be preempted.
const ASKING: u32 = 16;

/// What to do now. `unresponsive` nodes (by the leases) get nothing new.
pub fn plan(state: &State, unresponsive: &BTreeSet<String>, now: &Timestamp) -> ApplyPlan {
    let mut admission = admission(state, |node| unresponsive.contains(node), now);
    let targets = targets::targets(state, now, &admission);
    let Growth {
        assignments,
        lacking,
        reclaimed,
    } = grow_clusters(state, unresponsive, &admission, now);
    // Once nothing moves by itself: what one cluster takes now would be counted on by another.
    let moves = !assignments.is_empty() || !reclaimed.is_empty();
    let releases = match moves {
        true => reclaimed,
        false => pooled(state, &lacking, &admission, now),
    };
    let dedicated: Vec<(&Cluster, u32)> = lacking
        .iter()
        .map(|lacks| (lacks.cluster, lacks.nodes))
        .filter(|(cluster, _)| !scaling::is_low_priority(cluster))
        .collect();
    let releases = releases::releases(state, &targets, &dedicated, releases, now);
    let mut plan = ApplyPlan {
        assignments,
        starts: Vec::new(),
        releases,
        targets,
        replacements: Vec::new(),
        preemptions: evictions(state, now),
        verdicts: nodes::suspects::verdicts(state, now),
        queue_reservations: Vec::new(),
    };
    let leaving: BTreeSet<String> = plan.releases.iter().map(|r| r.node.clone()).collect();
    plan.replacements = replacements(state, unresponsive, &leaving, now);
    let given: BTreeSet<&str> = plan
        .replacements
        .iter()
        .filter_map(|replacement| Some(replacement.node.as_ref()?.node.as_str()))
        .chain(leaving.iter().map(String::as_str))
        .collect();
    let mut parts = 0;
    let absent = |node: &str| unresponsive.contains(node) || given.contains(node);
    let mut alternatives = Alternatives::new(state, now, &absent);
    for name in state.indexes.queues.keys() {
        let Some(cluster) = state.clusters.get(name) else {
            continue;
        };
        let mut walk = Walk::new(state, cluster, now, absent);
        // Jobs for which others may be preempted.
        let mut asking = if queue::preemption::preempts(state, cluster) {
            ASKING
        } else {
            0
        };
        if asking == 0 && (walk.is_over() || walk.fits_nobody()) {
            continue;
        }
        let mut users = queue::quota_claims::Users::new(state, cluster, &walk);
        let mut queue = walk.queue(now);
        let preempted = plan.preemptions.len();
        while let Some(waits) = queue.next() {
            if plan.starts.len() >= MAX_STARTS || parts >= MAX_PARTS {
                break;
            }
            if asking == 0 && (walk.is_over() || walk.is_hopeless(&admission)) {
                break;
            }
            match alternatives.turn(name, waits.job, &plan.starts, &admission) {
                Turn::Consider => {}
                Turn::Skip => continue,
                Turn::Stop => break,
            }
            match walk.next(&waits, &mut admission) {
                Decision::Starts(nodes) => {
                    parts += nodes.len();
                    plan.starts.push(start(waits.job, nodes));
                }
                Decision::Waits
                    if asking > 0 && alternatives.may_preempt(name, waits.job, &admission) =>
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
        if !walk.started.is_empty() || plan.preemptions.len() > preempted {
            plan.queue_reservations.extend(walk.remembered(&admission));
        }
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
        && plan.verdicts.is_empty()
}

/// Remembers the last plan, so that the same one is never proposed twice in a row: what did not change the state the first
/// time will not the second time.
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
    let changes = [
        targets::next_change(state, now),
        state.next_quota_period(now),
        node_reservations::next_change(state, now),
        nodes::suspects::next_change(state, now),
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
    }
}

/// Notes everything anew that plans rest on, as if the state had just been read: it finds the same, and costs as much as there is. For tests
/// and benchmarks.
pub fn note_anew(state: &mut State) {
    state.rebuild_fleets();
    state.rebuild_job_indexes();
}
