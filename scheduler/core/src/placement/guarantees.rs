//! How much of its guarantee a workspace uses in a cluster. A guarantee is one amount for the whole
//! site, so each cluster offers only what the others leave of it.

use trainyard_proto::v1::Cluster;
use trainyard_store::v1::ApplyPlan;

use crate::model::capacity::{Shape, count};
use crate::model::job::{is_queued, is_underway, workspace_of};
use crate::state::State;

/// The amount for one node. Clusters have nodes of different sizes, so GPUs cannot be added up.
pub(crate) const NODE: i64 = 1_000_000;

/// The parts of a plan that change how much of their guarantees workspaces use.
pub(crate) fn planned(state: &State, plan: &ApplyPlan) -> ApplyPlan {
    let has_guarantee = |job: &str| {
        let workspace = state.workspaces.get(workspace_of(job));
        workspace.is_some_and(|workspace| workspace.guaranteed_nodes > 0)
    };
    let starts = plan.starts.iter().filter(|start| has_guarantee(&start.job));
    ApplyPlan {
        starts: starts.cloned().collect(),
        preemptions: plan.preemptions.clone(),
        queue_reservations: plan.queue_reservations.clone(),
        ..ApplyPlan::default()
    }
}

/// What the workspace has of the cluster once `plan` is applied and the jobs that are stopping have
/// left. Nodes that are being freed for one of its jobs count too.
pub(crate) fn used(state: &State, cluster: &Cluster, workspace: &str, plan: &ApplyPlan) -> i64 {
    let Some(fleet) = state.indexes.fleets.get(&cluster.name) else {
        return 0;
    };
    let per_node = fleet.largest().gpus;
    let is_own = |job: &str| workspace_of(job) == workspace;
    let stays = |name: &str| {
        let attempt = state.jobs.open(name).and_then(|job| job.attempts.last());
        attempt.is_some_and(is_underway) && plan.preemptions.iter().all(|end| end.job != name)
    };
    let running = (fleet.fleet_nodes().iter().flat_map(|node| &node.held))
        .filter(|part| is_own(&part.run.job) && stays(&part.run.job))
        .map(|part| part.charged_gpus);

    let starting = (plan.starts.iter().filter(|start| is_own(&start.job)))
        .flat_map(|start| &start.nodes)
        .filter(|part| fleet.place(&part.node).is_ok())
        .map(|part| count(part.gpus.len()));

    let reserved = (plan.queue_reservations.iter())
        .find(|reserved| reserved.cluster == cluster.name)
        .or_else(|| state.queue_reservations.get(&cluster.name));
    let claimed = (reserved.into_iter().flat_map(|all| &all.reservations))
        .filter(|reservation| reservation.is_claim && is_own(&reservation.job))
        .filter_map(|claim| {
            let job = state.jobs.model(&claim.job).filter(|job| is_queued(job))?;
            let shape = Shape::of(job.spec.as_ref()?);
            Some(shape.gpus(per_node).max(shape.nodes))
        });

    let parts = running.chain(starting).chain(claimed);
    let gpus: i64 = parts.map(|gpus| i64::from(gpus.max(1))).sum();
    gpus.saturating_mul(NODE) / i64::from(per_node.max(1))
}
