//! Works through the queue of a cluster: order, reservations, backfill and preemption, and the
//! queue positions and start estimates that follow from them.

mod avoidance;
pub(crate) mod cluster_choice;
mod estimate;
pub(crate) mod forecast;
mod holds;
pub(crate) mod idle_gpus;
mod model_quotas;
pub(crate) mod order;
pub(crate) mod position;
pub(crate) mod preemption;
pub(crate) mod quota_claim;
pub(crate) mod quota_claims;
pub(crate) mod reservations;
mod restarts;
mod set_turn;
pub(crate) mod short_jobs;
pub(crate) mod spanning_sets;
pub(crate) mod team_usage;
pub(crate) mod trials;
pub(crate) mod walk;
