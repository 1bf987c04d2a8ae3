//! Validates resources using only their own fields.
//!
//! The CLI and the scheduler run the same pure checks, so a bad file is rejected immediately and
//! with line numbers, and the CLI accepts nothing that these checks would reject in the scheduler.
//! All errors are reported, not only the first. This module must never look at other resources: the
//! scheduler's state decides whether a cluster exists or a share is bound.

mod administration;
mod checks;
mod container;
mod hardware;
mod idle_gpus;
mod job;
mod job_change;
mod job_set;
mod mounts;
mod notifications;
mod resources;
mod shapes;
mod slurm;
mod slurm_config;
mod storage;
mod submission;
mod toolkits;

pub use administration::{node_class, quota};
pub use container::step_container;
pub use job::{job, job_changes, sealed_job, stop_grace_ms, sweep};
pub use job_change::{changed_constraints, job_change, requested};
pub use job_set::{job_set, sibling_dependencies};
pub use resources::{cluster, file_server, workspace};
pub use slurm_config::slurm_config;
pub use storage::draft;
pub use submission::array_members;

pub use crate::limits::{
    MAX_CLUSTERS, MAX_COMMAND_BYTES, MAX_NODES, MAX_PATH_BYTES, MAX_PROCESSES_PER_NODE,
    MAX_RESOURCE_BYTES,
};
pub use crate::violation::{FieldViolation, violation};
