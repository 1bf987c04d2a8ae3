//! Which of its submitter's environment variables a job inherits, from `sbatch`, `srun` and
//! `run --here` alike.

use trainyard_proto::v1::JobSpec;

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

/// Whether the job has its submitter's environment, even if that is sealed or was removed.
#[must_use]
pub fn has_environment(spec: &JobSpec) -> bool {
    spec.inherit_environment || spec.slurm_settings.is_some()
}

/// The submitter's environment, as `NAME=VALUE`.
pub fn environment(spec: &JobSpec) -> impl Iterator<Item = &[u8]> {
    let slurm = spec
        .slurm_settings
        .iter()
        .flat_map(|slurm| &slurm.environment);
    let caller = spec.caller_environment.iter().map(String::as_bytes);
    slurm.map(Vec::as_slice).chain(caller)
}

/// The umask that the job asks for. `None` if it names none, or an invalid one.
#[must_use]
pub fn umask(spec: &JobSpec) -> Option<u32> {
    let digits = Some(&spec.umask).filter(|text| text.len() <= 4 && !text.starts_with('+'))?;
    (u32::from_str_radix(digits, 8).ok()).filter(|umask| *umask <= 0o777)
}
