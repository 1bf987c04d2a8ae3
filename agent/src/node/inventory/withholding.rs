//! Decides which of the GPUs that the driver lists are withheld from jobs. The functions are pure.
//!
//! The driver's recovery action is the authority on a GPU's health. Only without one do the
//! kernel's reports and the count of memory errors decide.
//!
//! Condition `GpuNotOffered` (warning): One GPU does not work or is
//! [missing](docs/admin/gpus.md#missing-and-replaced-gpus). Jobs get the other GPUs, but whole-node
//! jobs do not start on the node. Fix: See the message, or run `trainyard node accept`.
//!
//! Condition `GpuOccupied` (warning): A [process that belongs to no
//! job](docs/admin/gpus.md#gpus-that-other-processes-use) fills a GPU, which is withheld. Fix: Stop
//! the process, or exclude the GPU.

use std::collections::BTreeSet;

use super::gpus::{Cause, Fabric, FoundGpu, Occupancy, Offer, Recovery, Remedy, WithheldGpu};
use super::kernel_log::Report;
use super::xid::{CONTAINED, OFF_THE_BUS, RECOVERY_ACTION};
use crate::config::GpuName;

/// A GPU without a job is occupied if compute processes use this percentage of its memory.
const OCCUPIED_PERCENT: u64 = 10;

/// What is known besides the driver's list.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence<'a> {
    /// The setting `exclude_gpus`.
    pub(super) excluded: &'a [GpuName],
    /// The kernel's recent reports.
    pub(super) reports: &'a [Report],
    /// Its reports that ask for a reset, since the boot or the last retry.
    pub(super) resets: &'a [Report],
    /// Reports up to this time may be out of date, so they stop no running job.
    pub(super) old_until_ns: Option<u64>,
    /// From the driver's last response.
    pub(super) occupancies: &'a [Occupancy],
    /// GPUs that a job held at any time since the driver was asked.
    pub(super) held: &'a BTreeSet<u32>,
    /// Whether CUDA said that it waits for the fabric manager.
    pub(super) cuda_waits: bool,
}

/// Withholds the GPUs that jobs must not get, and notes a fault of the fabric.
pub(super) fn apply(offer: &mut Offer, evidence: &Evidence<'_>) {
    let fabric_works = offer
        .gpus
        .iter()
        .any(|gpu| gpu.health.fabric == Fabric::Ready);
    for gpu in std::mem::take(&mut offer.gpus) {
        let withheld = fault(&gpu, evidence)
            .or_else(|| unknown_recovery(&gpu))
            .or_else(|| outside_fabric(&gpu).filter(|_| fabric_works))
            .or_else(|| occupied(&gpu, evidence));
        match withheld {
            Some(withheld) => offer.withheld.push(withheld),
            None if is_excluded(evidence, gpu.index, &gpu.uuid, &gpu.address) => {
                offer
                    .withheld
                    .push(gpu.withheld(Cause::Excluded, String::new()));
            }
            None => offer.gpus.push(gpu),
        }
    }
    for gpu in &mut offer.withheld {
        // For such a GPU the driver often reports only an unknown error.
        let is_lost = |it: &Report| it.xid == OFF_THE_BUS && it.address == gpu.address;
        if gpu.cause == Cause::Failing && evidence.resets.iter().any(is_lost) {
            (gpu.cause, gpu.remedy) = (Cause::Failed, Some(Remedy::Reboot));
        }
        let named = |index| is_excluded(evidence, index, &gpu.uuid, &gpu.address);
        if gpu.index.is_some_and(named) {
            (gpu.cause, gpu.until_retry) = (Cause::Excluded, false);
            "exclude_gpus in agent.toml names it".clone_into(&mut gpu.reason);
        }
    }
    offer.withheld.sort_by_key(|gpu| gpu.index);
    let has_one_gpu = offer.gpus.len() + offer.withheld.len() == 1;
    offer.fabric_fault = match offer.gpus.iter().find_map(fabric_fault) {
        Some(fault) if evidence.cuda_waits => format!("{fault}, so CUDA fails with error 802"),
        None if evidence.cuda_waits => {
            "CUDA is waiting for the NVLink fabric, and fails with error 802".to_owned()
        }
        // A single GPU needs no fabric, unless CUDA says so.
        Some(fault) if !has_one_gpu => fault,
        Some(_) | None => String::new(),
    };
}

fn is_excluded(evidence: &Evidence<'_>, index: u32, uuid: &str, address: &str) -> bool {
    let mut names = evidence.excluded.iter();
    names.any(|name| name.matches(index, uuid, address))
}

fn unknown_recovery(gpu: &FoundGpu) -> Option<WithheldGpu> {
    let Some(Recovery::Unknown(action)) = gpu.health.recovery else {
        return None;
    };
    let reason = format!(
        "its driver asks for recovery action {action}, which this release does not know; see \"GPU Recovery Action\" in `nvidia-smi -q`"
    );
    Some(gpu.withheld(Cause::Failing, reason))
}

/// A GPU that has not joined a fabric which other GPUs have joined.
fn outside_fabric(gpu: &FoundGpu) -> Option<WithheldGpu> {
    let problem = match gpu.health.fabric {
        Fabric::Unknown | Fabric::Ready => return None,
        Fabric::Waiting => "has not joined the NVLink fabric".to_owned(),
        Fabric::Failed(code) => format!("failed to join the NVLink fabric (NVML error {code})"),
    };
    let reason = format!(
        "it {problem}, unlike other GPUs of the host; check `nvidia-smi nvlink --status` and /var/log/fabricmanager.log"
    );
    Some(gpu.withheld(Cause::Failing, reason))
}

/// Why this GPU is not part of its NVLink fabric, if it has one.
pub(super) fn fabric_fault(gpu: &FoundGpu) -> Option<String> {
    let index = gpu.index;
    match gpu.health.fabric {
        Fabric::Unknown | Fabric::Ready => None,
        Fabric::Waiting => Some(format!("GPU {index} has not joined the NVLink fabric")),
        Fabric::Failed(code) => Some(format!(
            "GPU {index} failed to join the NVLink fabric (NVML error {code})"
        )),
    }
}

/// The ID of a process that computes on a working GPU without a job, however little memory it uses.
pub(super) fn foreign_process(offer: &Offer, evidence: &Evidence<'_>) -> Option<u32> {
    let has_failed = |gpu| fault(gpu, evidence).is_some_and(|found| found.cause == Cause::Failed);
    let free = offer
        .gpus
        .iter()
        .filter(|gpu| !evidence.held.contains(&gpu.index) && !has_failed(*gpu));
    let mut used = free.filter_map(|gpu| {
        evidence
            .occupancies
            .iter()
            .find(|found| found.uuid == gpu.uuid)
    });
    used.find_map(|found| Some(found.processes.first()?.pid))
}

fn fault(gpu: &FoundGpu, evidence: &Evidence<'_>) -> Option<WithheldGpu> {
    let health = gpu.health;
    // After a replacement, the driver's number for a GPU can be the node's index of another.
    let name = if gpu.number.is_none_or(|number| number == gpu.index) {
        gpu.index.to_string()
    } else {
        gpu.uuid.clone()
    };
    let reset = format!("`nvidia-smi --gpu-reset -i {name}`");
    let failed = |reason: &str| gpu.withheld(Cause::Failed, reason.to_owned());
    if health.remapping_failed {
        return Some(failed(
            "a faulty memory row could not be remapped; have the GPU replaced",
        ));
    }
    match health.recovery {
        Some(Recovery::Reset) => {
            return Some(failed(&format!("it needs a reset; run {reset}")).until(Remedy::Reset));
        }
        Some(Recovery::Reboot) => {
            return Some(
                failed("its driver asks for a reboot; reboot the host").until(Remedy::Reboot),
            );
        }
        Some(Recovery::BusReset) => {
            let reason = "its driver asks for a reset of its PCIe bus; reboot the host";
            return Some(failed(reason).until(Remedy::Reboot));
        }
        Some(Recovery::Drain) => {
            let reason = format!("it needs a reset; run {reset} when its jobs have finished");
            return Some(gpu.withheld(Cause::Failing, reason).until(Remedy::Reset));
        }
        Some(Recovery::NotNeeded | Recovery::Imex | Recovery::Unknown(_)) | None => {}
    }
    let needs_reboot = |report: &Report| report.of_switch || report.xid == OFF_THE_BUS;
    let is_old = |report: &Report| Some(report.time_ns) <= evidence.old_until_ns;
    let resets = evidence
        .resets
        .iter()
        .filter(|it| it.concerns(&gpu.address));
    let resets = resets.filter(|it| match health.recovery {
        None => true,
        Some(Recovery::Unknown(_)) => it.xid != RECOVERY_ACTION,
        Some(_) => needs_reboot(it),
    });
    if let Some(report) = resets.min_by_key(|report| (is_old(report), !needs_reboot(report))) {
        let cause = if is_old(report) {
            Cause::Failing
        } else {
            Cause::Failed
        };
        let (remedy, advice) = if needs_reboot(report) {
            (Remedy::Reboot, "reboot the host".to_owned())
        } else {
            (
                Remedy::Reset,
                format!("run {reset} and then `trainyard node retry`, or reboot the host"),
            )
        };
        let (name, (_, meaning)) = (report.name(), report.class()?);
        let reason = format!("the kernel reported {name}: {meaning}; {advice}");
        return Some(WithheldGpu {
            until_retry: true,
            ..gpu.withheld(cause, reason).until(remedy)
        });
    }
    let was_contained = |it: &Report| it.address == gpu.address && it.xid == CONTAINED;
    let has_errors = health.recovery.is_none() && health.memory_errors > 0;
    (has_errors && !evidence.reports.iter().any(was_contained)).then(|| {
        let reason = format!(
            "its memory had uncorrectable errors since its last reset; reset it with {reset}"
        );
        // A program that met the error has been ended by the driver.
        gpu.withheld(Cause::Failing, reason).until(Remedy::Reset)
    })
}

fn occupied(gpu: &FoundGpu, evidence: &Evidence<'_>) -> Option<WithheldGpu> {
    if gpu.memory_bytes == 0 || evidence.held.contains(&gpu.index) {
        return None;
    }
    let found = evidence.occupancies.iter().find(|it| it.uuid == gpu.uuid)?;
    let percent = found.memory_bytes.saturating_mul(100) / gpu.memory_bytes;
    let names = found.processes.iter().map(|it| match it.name.as_str() {
        "" => format!("PID {}", it.pid),
        name => format!("{name}, PID {}", it.pid),
    });
    let names: Vec<String> = names.collect();
    // The amount is left out: each change of the reason registers the node again.
    let culprit = names.join("; ");
    (percent >= OCCUPIED_PERCENT).then(|| {
        let reason = if names.is_empty() {
            "its memory is in use although the driver lists no process, as for one in another container; it is offered again when that memory is free".to_owned()
        } else {
            format!(
                "a process that belongs to no job is using its memory ({culprit}); it is offered again when that process exits"
            )
        };
        gpu.withheld(Cause::Occupied, reason)
    })
}
