//! The part of the host that Slurm has allocated to this process, in a private site.
//!
//! Like the host's own size, it is the same for the whole process and never changes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use trainyard_shared::job::variables::is_reserved;

use super::clock;

static CURRENT: OnceLock<Allocation> = OnceLock::new();
static STOP_NS: OnceLock<u64> = OnceLock::new();

/// Prefixes of the variables from which frameworks would take the agent's step for their own job.
const OF_STEP: [&str; 6] = ["SLURM", "SRUN_", "PMI_", "PMIX_", "HYDRA_", "I_MPI_HYDRA_"];
/// Variables that describe the batch script's shell, ranks or devices.
const OF_SCRIPT: [&str; 15] = [
    "_",
    "PWD",
    "OLDPWD",
    "SHLVL",
    "HOSTNAME",
    "ENVIRONMENT",
    "XDG_RUNTIME_DIR",
    "GPU_DEVICE_ORDINAL",
    "ZE_AFFINITY_MASK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "RANK",
    "LOCAL_RANK",
    "NODE_RANK",
    "WORLD_SIZE",
];

/// The part of the host that a private site has. `trainyard private start` writes this table.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Allocation {
    /// Number of CPUs.
    pub cpus: u32,
    /// Memory; 0: Slurm does not allocate memory, so all of the host's.
    pub memory_mib: u64,
    /// The GPUs, as entries of `CUDA_VISIBLE_DEVICES`.
    pub gpus: Vec<String>,
    /// A file that appears when the allocation is ending. It contains the time at which jobs are
    /// stopped, in seconds since 1970.
    pub stop_file: PathBuf,
}

/// Sets the allocation of this process. Only the first call has an effect.
pub fn enter(allocation: &Allocation) {
    CURRENT.get_or_init(|| allocation.clone());
}

/// `None`: the agent has the whole host.
#[must_use]
pub fn current() -> Option<&'static Allocation> {
    CURRENT.get()
}

/// When jobs are stopped, by [`clock::boottime_ns`]. `None` until the allocation is ending.
#[must_use]
pub fn stop_ns() -> Option<u64> {
    if let Some(known) = STOP_NS.get() {
        return Some(*known);
    }
    let text = std::fs::read_to_string(&current()?.stop_file).ok()?;
    let now = SystemTime::UNIX_EPOCH.elapsed().ok()?;
    let left = Duration::from_secs(text.trim().parse().ok()?).saturating_sub(now);
    let left_ns = u64::try_from(left.as_nanos()).ok()?;
    Some(*STOP_NS.get_or_init(|| clock::boottime_ns().saturating_add(left_ns)))
}

/// The variables of the batch script that jobs inherit, such as those of `module load`. `None`
/// outside an allocation.
#[must_use]
pub fn environment() -> Option<BTreeMap<String, String>> {
    current()?;
    let all = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Some(all.filter(|(name, _)| is_inherited(name)).collect())
}

fn is_inherited(name: &str) -> bool {
    let misleads = OF_STEP.iter().any(|prefix| name.starts_with(prefix))
        || OF_SCRIPT.contains(&name)
        || name.ends_with("_VISIBLE_DEVICES")
        || is_reserved(name);
    !misleads || name == "SLURM_CONF"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_inherit_modules_but_nothing_of_the_outer_step() {
        for name in ["LD_LIBRARY_PATH", "https_proxy", "SLURM_CONF"] {
            assert!(is_inherited(name), "{name}");
        }
        for name in [
            "SLURM_NTASKS",
            "SLURMD_NODENAME",
            "PMIX_RANK",
            "ROCR_VISIBLE_DEVICES",
            "TRAINYARD_CONFIG",
        ] {
            assert!(!is_inherited(name), "{name}");
        }
    }
}
