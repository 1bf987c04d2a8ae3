//! Which of its submitter's environment variables a job inherits, from `sbatch`, `srun` and
//! `run --here` alike.

/// What describes the job from which a job is submitted, or the submitter's host and credentials.
const NOT_INHERITED: [&str; 8] = [
    "SLURM_",
    "SLURMD_",
    "SRUN_CPUS_PER_TASK",
    "PMI_",
    "PMIX_",
    "TRAINYARD_",
    "AZ_BATCH_",
    "AZ_BATCHAI_",
];
/// Settings of the user, unlike the other `PMIX_` variables.
const PMIX_SETTINGS: &str = "PMIX_MCA_";
/// Tells the agent which variables the calling job's node added, so that it removes them too.
const DEFAULTS_OF_NODE: &str = "TRAINYARD_DEFAULTS";

/// Whether a new job gets this variable.
#[must_use]
pub fn is_inherited(name: &str) -> bool {
    name == DEFAULTS_OF_NODE
        || name.starts_with(PMIX_SETTINGS)
        || !NOT_INHERITED.iter().any(|start| name.starts_with(start))
}
