//! Starts a job together with its creation. If its queue is empty and it fits, the job need not
//! wait until its creation is in the log.
//!
//! The leader proposes the two commands back to back, so that one disk write covers both. This is
//! safe even if another command comes between them: `apply` verifies this start like any other, and
//! skips it if the job was refused or no longer fits. The next plan then starts the job.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::names::JobName;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{ApplyPlan, CreateJob};

use crate::model::capacity::Shape;
use crate::model::job::{cluster_of, is_startable};
use crate::model::levels;
use crate::model::outcome::Reply;
use crate::placement::queue::order::Waiting;
use crate::placement::queue::walk::{Decision, Walk};
use crate::placement::run_time::ExpectedRunTime;
use crate::placement::start;
use crate::rules::scaling;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;
use crate::verdicts::record::suspicion;

/// Nodes of a cluster that are looked at for one job alone: with more, a plan for several at once
/// is worth waiting for.
const NODES_MAX: usize = 1_000;

/// The plan that starts a job which is about to be created. `None`: the job has to wait, or to be
/// looked at among others. `unresponsive` nodes, which get nothing new, are only asked for once the
/// job may start.
pub fn start_with(
    state: &State,
    create: &CreateJob,
    unresponsive: impl FnOnce(&State) -> BTreeSet<String>,
    now: &Timestamp,
) -> Option<ApplyPlan> {
    let wanted = create.job.as_ref()?;
    let name: JobName = wanted.name.parse().ok()?;
    let reference = &clusters(wanted.spec.as_ref()?).first()?.id;
    let cluster = state.cluster_meant(&name.workspace(), reference).ok()?;
    let cluster = state.clusters.get(&cluster)?;
    let fleet = state.indexes.fleets.get(&cluster.name)?;
    // An undecided job may be queued again, ahead of this one.
    if fleet.fleet_nodes().len() > NODES_MAX || !state.indexes.undecided.is_empty() {
        return None;
    }
    let queues = &state.indexes.queues;
    // Where clusters take nodes from each other, a plan decides for all that wait.
    let gives = scaling::auto(cluster).is_some() || scaling::is_low_priority(cluster);
    if queues.contains_key(&cluster.name) || (gives && !queues.is_empty()) {
        return None;
    }
    // A plan says first which nodes leave the cluster, and which ones take the place of those that
    // running jobs have lost.
    let (held, _) = state.node_counts(&cluster.name);
    let shrinks = usize::try_from(scaling::goal(cluster)).is_ok_and(|goal| held > goal);
    let is_of_it = |job: &String| {
        let job = state.jobs.model(job);
        job.is_some_and(|job| cluster_of(job) == cluster.name)
    };
    if shrinks || state.indexes.short.iter().any(is_of_it) {
        return None;
    }
    let command = levels::command(Kind::CreateJob(create.clone()), *now);
    let Ok(Reply::Job(job)) = state.check(&command) else {
        return None;
    };
    // An earlier one was made by the same request.
    if job.uid != wanted.uid || !is_startable(&job) {
        return None;
    }
    let job = SharedJob::from(*job);
    let shape = Shape::of(job.model().spec.as_ref()?);
    let unresponsive = unresponsive(state);
    let mut walk = Walk::new(state, cluster, now, |node| unresponsive.contains(node));
    let gpus = shape.gpus(walk.room.gpus_of_a_node());
    let waits = Waiting {
        job: &job,
        shape,
        gpus,
        length: ExpectedRunTime::of(state, job.model(), gpus),
    };
    let mut admission =
        super::queue::quota_claims::admission(state, |node| unresponsive.contains(node), now);
    match walk.next(&waits, &mut admission) {
        // A plan may find a better node in the pool.
        Decision::Starts(nodes)
            if scaling::auto(cluster).is_some()
                && nodes.iter().any(|part| suspicion(state, &part.node) > 0) =>
        {
            None
        }
        Decision::Starts(nodes) => Some(ApplyPlan {
            starts: vec![start(job.model(), nodes)],
            ..ApplyPlan::default()
        }),
        Decision::Limited(_) | Decision::NeverFits | Decision::Waits => None,
    }
}
