//! The memory that a job requests on each node: gigabytes, MiB, or all.

use trainyard_proto::v1::{JobSpec, ResourcesPerNode};

/// Bytes of a gigabyte, as job files count it.
pub const GB: u64 = 1_000_000_000;

/// The job's limit in bytes; 0 if it requests no memory, or all.
#[must_use]
pub fn limit_bytes(resources: &ResourcesPerNode) -> u64 {
    match resources.memory_mib {
        0 => u64::from(resources.memory_gb) * GB,
        mib => u64::from(mib) << 20,
    }
}

/// Whether the job requests an amount of memory, or all.
#[must_use]
pub fn is_reserved(spec: Option<&JobSpec>) -> bool {
    let resources = spec.and_then(|spec| spec.resources_per_node);
    resources.is_some_and(|resources| resources.all_memory || limit_bytes(&resources) > 0)
}

/// Whether a peak has reached a limit. The kernel counts whole pages, several at a time.
#[must_use]
pub fn is_at_limit(peak_bytes: u64, limit_bytes: u64) -> bool {
    peak_bytes.saturating_add(2 << 20) >= limit_bytes
}

/// The limit in the unit of the request, such as `16 GB`, and its key in a job file.
#[must_use]
pub fn describe(resources: &ResourcesPerNode) -> Option<(String, &'static str)> {
    match (resources.memory_mib, resources.memory_gb) {
        (0, 0) => None,
        (0, gb) => Some((format!("{gb} GB"), "memoryGB")),
        (mib, _) => Some((format!("{mib} MiB"), "memoryMiB")),
    }
}

/// How the job's user requests memory: Slurm's option, or else this key of a job file.
#[must_use]
pub fn option(spec: Option<&JobSpec>, key: &str) -> String {
    if spec.is_some_and(|spec| spec.slurm_settings.is_some()) {
        "`--mem`".to_owned()
    } else {
        format!("`resourcesPerNode.{key}`")
    }
}

/// Rounds up to whole gigabytes.
#[must_use]
pub fn gigabytes(mib: u32) -> u32 {
    u32::try_from((u64::from(mib) << 20).div_ceil(GB)).unwrap_or(u32::MAX)
}

/// Replaces the request. As in Slurm, 0 means all.
pub fn set_mib(resources: &mut ResourcesPerNode, mib: u32) {
    resources.memory_mib = mib;
    resources.memory_gb = gigabytes(mib);
    resources.all_memory = mib == 0;
}
