//! The paths of update masks that need a feature.

use super::replay::slurm;

/// Paths of the job limits in an update of a cluster.
pub const JOB_LIMIT_PATHS: [&str; 4] = [
    "job_limits.default_time",
    "job_limits.max_time",
    "job_limits.cpus_per_gpu",
    "job_limits.memory_gb_per_gpu",
];

/// Paths of the idle-GPU policy in an update of a cluster.
pub const IDLE_POLICY_PATHS: [&str; 4] = [
    "idle_gpu_policy.timeout",
    "idle_gpu_policy.warning",
    "idle_gpu_policy.dry_run",
    "idle_gpu_policy.exemptions",
];

/// Paths of the stall settings in an update of a cluster.
pub const STALL_PATHS: [&str; 2] = ["job_limits.stall_timeout", "job_limits.stall_warning_time"];

/// Path of a job's display name in an update.
pub(crate) const DISPLAY_NAME: &str = slurm::LABEL_PATHS[0];
/// Path of a job's comment in an update.
pub(crate) const COMMENT: &str = slurm::LABEL_PATHS[1];

/// Path of a cluster's scheduling policy in an update.
pub(crate) const POLICY: &str = "scheduling_policy";

/// Paths of a workspace's share of the pool in an update.
pub(crate) const SHARING: [&str; 2] = ["weight", "guaranteed_nodes"];
