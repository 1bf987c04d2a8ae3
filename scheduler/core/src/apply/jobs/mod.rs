//! Commands that create, change and remove jobs, and the effects of a finished attempt on its job
//! and on dependent jobs.

pub(crate) mod array_dependencies;
pub(crate) mod array_members;
pub(crate) mod arrays;
pub(crate) mod bulk_changes;
pub(crate) mod changes;
pub(crate) mod clusters;
mod conclusion;
mod continuation;
pub(crate) mod dependencies;
mod failure_limit;
pub(crate) mod idle_gpus;
mod inputs;
pub(crate) mod joins;
pub(crate) mod lifecycle;
pub(in crate::apply) mod new_set;
pub(crate) mod numbers;
pub(crate) mod readers;
mod requests;
pub(crate) mod retention;
pub(crate) mod running;
mod sets;
pub(crate) mod singleton;
pub(crate) mod stalls;
pub(crate) mod sweep_continuation;
