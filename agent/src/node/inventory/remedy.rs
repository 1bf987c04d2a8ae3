//! Lists the faults that a GPU reset or a reboot removes. The functions are pure.
//!
//! A GPU that an operator has excluded or accepted as broken is never repaired.

use trainyard_proto::v1::RepairableFault;

use super::gpus::{Cause, Offer, Remedy, WithheldGpu};
use super::nvml::VERSION_MISMATCH;

fn repairable(offer: &Offer) -> impl Iterator<Item = &WithheldGpu> {
    let gpus = offer.withheld.iter();
    gpus.filter(|gpu| gpu.remedy.is_some() && gpu.expected && gpu.cause != Cause::Excluded)
}

/// A GPU without a UUID cannot be named safely, because the driver's numbers can change.
fn can_be_reset(gpu: &WithheldGpu) -> bool {
    gpu.remedy == Some(Remedy::Reset) && !gpu.uuid.is_empty()
}

/// The GPUs that wait for a reset.
pub(super) fn resettable(offer: &Offer) -> impl Iterator<Item = &WithheldGpu> {
    repairable(offer).filter(|gpu| can_be_reset(gpu))
}

/// The faults, described without the advice for operators.
pub(crate) fn faults(offer: &Offer) -> Vec<RepairableFault> {
    let gpus = repairable(offer).map(|gpu| RepairableFault {
        gpu: gpu.uuid.clone(),
        description: gpu.to_string().split("; ").take(1).collect(),
        needs_reboot: !can_be_reset(gpu),
    });
    let driver = (offer.fault == VERSION_MISMATCH).then(|| RepairableFault {
        gpu: String::new(),
        description: "the NVIDIA driver was upgraded while it was loaded".to_owned(),
        needs_reboot: true,
    });
    gpus.chain(driver).collect()
}
