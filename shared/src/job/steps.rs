//! What clients, schedulers and agents agree on about steps: the names of MPI interfaces, what a
//! GPU binding needs, and how usage adds up. Pure.

use trainyard_proto::v1::{StepGpuBinding, StepMpi, TaskTotals, TaskUsage};

/// The entry of `SlurmSettings.variables` with the default of `StepStart.mpi`.
pub const MPI_DEFAULT_VARIABLE: &str = "SLURM_MPI_DEFAULT";

/// In the environment of a heterogeneous step, whose `StepStart.mpi` is always none: the user has
/// asked for independent tasks.
pub const INDEPENDENT_TASKS: &[u8] = b"SLURM_MPI_TYPE=none";

/// Reads a value of `srun --mpi`. The version in `pmix_v4` has no meaning, because each node uses
/// the library that it has.
#[must_use]
pub fn mpi_named(name: &str) -> Option<StepMpi> {
    let version = name.strip_prefix("pmix_v");
    match name {
        "none" | "openmpi" => Some(StepMpi::None),
        "pmi" | "pmi1" | "pmi2" => Some(StepMpi::Pmi2),
        "pmix" => Some(StepMpi::Pmix),
        _ => version?.parse::<u8>().ok().map(|_| StepMpi::Pmix),
    }
}

/// The GPUs that a binding needs on a node with this many tasks.
#[must_use]
pub fn gpus_of_binding(binding: &StepGpuBinding, tasks: u32) -> u32 {
    let masks = binding.masks.iter().take(tasks as usize);
    masks
        .map(|mask| u64::BITS - mask.leading_zeros())
        .fold(binding.gpus_per_task, u32::max)
}

/// The usage of several tasks or sets of tasks together. `None` if none is known.
pub fn total_usage(parts: impl IntoIterator<Item = Option<TaskUsage>>) -> Option<TaskUsage> {
    parts.into_iter().flatten().reduce(|sum, part| TaskUsage {
        user_ms: sum.user_ms.saturating_add(part.user_ms),
        system_ms: sum.system_ms.saturating_add(part.system_ms),
        max_memory_bytes: sum.max_memory_bytes.max(part.max_memory_bytes),
        total_memory_bytes: sum
            .total_memory_bytes
            .saturating_add(part.total_memory_bytes),
        out_of_memory: sum.out_of_memory || part.out_of_memory,
    })
}

/// The totals of two nodes together.
#[must_use]
pub fn add_totals(one: TaskTotals, other: TaskTotals) -> TaskTotals {
    TaskTotals {
        script: total_usage([one.script, other.script]),
        steps: total_usage([one.steps, other.steps]),
    }
}
