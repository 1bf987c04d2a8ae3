//! The conditions that a node reports for its GPUs, and whether it accepts jobs.

use trainyard_proto::v1::NodeCondition;

use super::{Cause, Offer, WithheldGpu};
use crate::observed::condition::{error, warning};

/// Condition of a node whose driver is of no use.
const DRIVER_FAULT: &str = "GpuDriverFails";
/// Condition of a node that does not offer one of its GPUs.
const GPU_WITHHELD: &str = "GpuNotOffered";
/// Condition of a node with a GPU that is slower than it should be.
const GPU_SLOW: &str = "GpuSlow";

impl Offer {
    /// The conditions to report to the schedulers.
    #[must_use]
    pub fn conditions(&self) -> Vec<NodeCondition> {
        let has_answered = self.fault.is_empty();
        let fault = if has_answered {
            self.total_loss()
        } else {
            Some(self.fault.clone())
        };
        let fault = fault.map(|fault| {
            let message = format!("{fault}; the agent retries automatically");
            error(DRIVER_FAULT, message)
        });
        let fabric = (!self.fabric_fault.is_empty()).then(|| {
            let message = format!(
                "{}; install nvidia-fabricmanager in the driver's version, and check `systemctl status nvidia-fabricmanager`",
                self.fabric_fault
            );
            error("GpuFabricNotReady", message)
        });
        // Whether they are missing is unknown until the driver responds.
        let absent = self.absent.iter().filter(|_| has_answered);
        let withheld = self.withheld.iter().chain(absent);
        let withheld = withheld.filter_map(WithheldGpu::condition);
        let slowed = self.gpus.iter().filter(|gpu| !gpu.slowed.is_empty());
        let slowed = slowed.map(|gpu| {
            let message = format!("{} is throttled: {}", gpu.title(), gpu.slowed);
            warning(GPU_SLOW, message)
        });
        let unloads = self.gpus.iter().any(|gpu| gpu.health.lacks_persistence);
        let unloads = unloads.then(|| {
            let message = "persistence mode is off, so jobs start more slowly and the driver forgets memory errors; run `systemctl enable --now nvidia-persistenced`";
            warning("GpuPersistenceOff", message.to_owned())
        });
        let errors = fault.into_iter().chain(fabric);
        let warnings = withheld.chain(slowed).chain(unloads);
        errors.chain(warnings).collect()
    }

    /// How many GPUs are faulty or missing.
    #[must_use]
    pub fn broken(&self) -> usize {
        let conditions = self.not_offered().filter_map(WithheldGpu::condition);
        conditions.filter(|it| it.name == GPU_WITHHELD).count()
    }

    /// Why the node accepts no jobs although its driver responds.
    fn total_loss(&self) -> Option<String> {
        let mut lacking = self.not_offered().filter(|gpu| gpu.expected);
        let is_well = |gpu: &WithheldGpu| matches!(gpu.cause, Cause::Occupied | Cause::Excluded);
        let first = lacking.next().filter(|_| self.gpus.is_empty())?;
        let reason = &first.reason;
        (!is_well(first) && !lacking.any(is_well))
            .then(|| format!("none of the node's GPUs can be used; for the first GPU, {reason}"))
    }

    /// Whether the node accepts no jobs.
    pub(crate) fn is_unusable(&self) -> bool {
        self.common_fault().is_some() || self.total_loss().is_some()
    }

    /// The fault of the driver or the fabric.
    pub(crate) fn common_fault(&self) -> Option<&String> {
        let faults = [&self.fault, &self.fabric_fault];
        faults.into_iter().find(|fault| !fault.is_empty())
    }
}

impl WithheldGpu {
    /// `None` if there is nothing for an operator to do.
    fn condition(&self) -> Option<NodeCondition> {
        let name = match (self.cause, self.expected) {
            _ if self.accepted => return None,
            (Cause::Excluded, false) => return None,
            (Cause::Excluded, true) => "GpuExcluded",
            (Cause::Occupied, _) => "GpuOccupied",
            (Cause::Missing, false) => "GpuReplaced",
            _ => GPU_WITHHELD,
        };
        let advice = match (self.cause, self.expected) {
            (Cause::Missing, false) => {
                let reason = "it is gone and another GPU took its place, which you can confirm with `trainyard node accept`";
                let replaced = Self {
                    reason: reason.to_owned(),
                    ..self.clone()
                };
                return Some(warning(name, replaced.to_string()));
            }
            (Cause::Missing | Cause::Excluded, true) => {
                "; to continue without it, run `trainyard node accept`"
            }
            _ => "",
        };
        Some(warning(name, format!("{self}{advice}")))
    }
}
