//! Decides what a step holds of its job, and what it waits for. Pure.

use trainyard_proto::v1::{StepClaim, StepStart};

use crate::allocation::immediate;
use crate::error::Error;
use crate::getopt::Parsed;
use crate::job::{JobOptions, Memory};

/// The daemons that `mpirun` starts. Older versions do not pass `--external-launcher`.
const MPI_DAEMONS: [&str; 4] = ["orted", "prted", "hydra_pmi_proxy", "hydra_bstrap_proxy"];

/// Who runs `srun`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// The job's script, or the command of `salloc`.
    Script,
    /// A task of the step with this number.
    Task(u32),
    /// A process outside the job.
    Visitor,
}

/// Whether the step only starts the daemons of another launcher.
pub(super) fn is_launcher(parsed: &Parsed) -> bool {
    let program = parsed
        .words
        .first()
        .and_then(|word| word.to_str()?.rsplit('/').next());
    parsed.has("external-launcher") || program.is_some_and(|name| MPI_DAEMONS.contains(&name))
}

pub(super) fn apply(
    start: &mut StepStart,
    parsed: &Parsed,
    typed: &JobOptions,
    caller: Caller,
) -> Result<(), Error> {
    let is_exclusive = typed.exclusive || parsed.has("exact");
    let overlap =
        parsed.has("overlap") || is_launcher(parsed) || (caller != Caller::Script && !is_exclusive);
    let mut claim = StepClaim {
        overlap,
        // As in Slurm, --cpus-per-task implies --exact.
        wait_for_cpus: is_exclusive || typed.cpus_per_task.is_some(),
        inherit_gpus: true,
        // A total of GPUs has been divided among the nodes already.
        min_node_count: typed
            .nodes
            .filter(|_| typed.gpus.is_none())
            .map_or(0, |(fewest, _)| fewest),
        max_wait_seconds: immediate(parsed)?.map_or(0, |time| time.as_secs() as u32),
        ..StepClaim::default()
    };
    if let Caller::Task(step) = caller {
        claim.parent = Some(step);
    }
    match typed.memory {
        Some(Memory::Node(mib)) => claim.memory_mib = mib,
        Some(Memory::Cpu(mib)) => claim.memory_mib_per_cpu = mib,
        Some(Memory::Gpu(mib)) => claim.memory_mib_per_gpu = mib,
        None => {}
    }
    (start.claim, start.wait_for_gpus) = (Some(claim), !overlap);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::options::COMMAND;
    use super::*;

    #[test]
    fn only_the_script_waits_without_asking_for_it() {
        for (line, caller, waits_for_cpus_and_gpus) in [
            ("a", Caller::Script, (false, true)),
            ("--exclusive a", Caller::Script, (true, true)),
            ("-c2 a", Caller::Script, (true, true)),
            ("--exact --overlap a", Caller::Script, (false, false)),
            ("/usr/bin/hydra_pmi_proxy", Caller::Script, (false, false)),
            ("-c2 --gpus=1 a", Caller::Task(0), (false, false)),
            ("--exact a", Caller::Task(0), (true, true)),
            ("--pty bash", Caller::Visitor, (false, false)),
        ] {
            let (parsed, mut start) = (COMMAND.read_line(line).unwrap(), StepStart::default());
            apply(
                &mut start,
                &parsed,
                &JobOptions::from_layers(&[&parsed]).unwrap(),
                caller,
            )
            .unwrap();
            let claim = start.claim.unwrap();
            assert_eq!(
                (claim.wait_for_cpus && !claim.overlap, start.wait_for_gpus),
                waits_for_cpus_and_gpus,
                "{line}"
            );
        }
    }
}
