//! Reads what NVML says about the health of a GPU and of the NVLink fabric. Runs in a
//! helper process.
//!
//! [`super::withholding`] decides what follows. A call that the GPU or the driver does not support
//! must never count as a fault.
#![allow(unsafe_code)] // nvml-wrapper has no methods for the fabric and for clock events.

use nvml_wrapper::Device;
use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::{
    NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, NVML_FI_DEV_NVLINK_GET_STATE, NVML_FI_DEV_REMAPPED_FAILURE,
};

use super::gpus::{Fabric, Health, Recovery};

pub(super) fn of(device: &Device<'_>) -> Health {
    let errors = device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
    Health {
        recovery: field(device, NVML_FI_DEV_GET_GPU_RECOVERY_ACTION).map(recovery),
        remapping_failed: remapping_failed(device),
        memory_errors: errors.unwrap_or(0),
        fabric: fabric(device).0,
        // A display keeps the driver loaded too.
        lacks_persistence: matches!(device.is_in_persistent_mode(), Ok(false))
            && !device.is_display_active().unwrap_or(false),
    }
}

fn field(device: &Device<'_>, id: u32) -> Option<u64> {
    let samples = device.field_values_for(&[FieldId(id)]).ok()?;
    match samples.into_iter().next()?.ok()?.value.ok()? {
        SampleValue::U32(value) => Some(value.into()),
        SampleValue::U64(value) => Some(value),
        SampleValue::I64(value) => value.try_into().ok(),
        SampleValue::F64(_) => None,
    }
}

fn recovery(action: u64) -> Recovery {
    match action {
        0 => Recovery::NotNeeded,
        1 => Recovery::Reset,
        2 | 7 => Recovery::Reboot,
        3 | 4 => Recovery::Drain,
        5 => Recovery::Imex,
        6 => Recovery::BusReset,
        other => Recovery::Unknown(other),
    }
}

fn remapping_failed(device: &Device<'_>) -> bool {
    if field(device, NVML_FI_DEV_REMAPPED_FAILURE).is_some_and(|failed| failed != 0) {
        return true;
    }
    let Ok(call) = device.nvml().lib().nvmlDeviceGetRemappedRows else {
        return false;
    };
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: the handle is valid while `device` lives, and each pointer is to an integer of the
    // declared type.
    let code = unsafe {
        call(
            device.handle(),
            &raw mut corrected,
            &raw mut uncorrected,
            &raw mut pending,
            &raw mut failed,
        )
    };
    code == 0 && failed != 0
}

/// `nvmlGpuFabricInfo_t`, which later versions put between a version number and further fields.
#[repr(C)]
#[derive(Default)]
struct FabricInfo {
    cluster: [u8; 16],
    status: u32,
    clique: u32,
    state: u8,
}

#[repr(C)]
#[derive(Default)]
struct VersionedFabricInfo {
    version: u32,
    info: FabricInfo,
    health: [u32; 2],
}

/// Versions 2 and 3 of the structure, each with its size.
const FABRIC_VERSIONS: [u32; 2] = [(2 << 24) | 36, (3 << 24) | 40];

/// The GPU's registration with the fabric manager, and the health mask of its fabric.
pub(super) fn fabric(device: &Device<'_>) -> (Fabric, u32) {
    let library = device.nvml().lib();
    let versioned = |version| {
        let call = library.nvmlDeviceGetGpuFabricInfoV.as_ref().ok()?;
        let mut answer = VersionedFabricInfo {
            version,
            ..VersionedFabricInfo::default()
        };
        // SAFETY: the handle is valid while `device` lives, and the structure has the layout and
        // size of the largest version.
        let code = unsafe { call(device.handle(), (&raw mut answer).cast()) };
        (code == 0).then_some((answer.info, answer.health[0]))
    };
    let plain = || {
        let call = library.nvmlDeviceGetGpuFabricInfo.as_ref().ok()?;
        let mut info = FabricInfo::default();
        // SAFETY: as above, with the layout of the first version.
        let code = unsafe { call(device.handle(), (&raw mut info).cast()) };
        (code == 0).then_some((info, 0))
    };
    let info = FABRIC_VERSIONS.into_iter().find_map(versioned);
    let (info, mask) = info.or_else(plain).unwrap_or_default();
    match (info.state, info.status) {
        (1 | 2, _) => (Fabric::Waiting, 0),
        (3, 0) => (Fabric::Ready, mask),
        (3, status) => (Fabric::Failed(status), 0),
        _ => (Fabric::Unknown, 0),
    }
}

/// Why the clocks are lowered. The older call is deprecated, and drivers before 535 lack the newer
/// one.
pub(super) fn clock_events(device: &Device<'_>) -> ThrottleReasons {
    if let Ok(call) = device.nvml().lib().nvmlDeviceGetCurrentClocksEventReasons {
        let mut bits = 0;
        // SAFETY: the handle is valid while `device` lives, and the pointer is to an integer of the
        // declared type.
        if unsafe { call(device.handle(), &raw mut bits) } == 0 {
            return ThrottleReasons::from_bits_truncate(bits);
        }
    }
    let reasons = device.current_throttle_reasons();
    reasons.unwrap_or(ThrottleReasons::empty())
}

/// `nvmlFieldValue_t`, with a value of 32 bits.
#[repr(C)]
#[derive(Default)]
struct ScopedField {
    id: u32,
    scope: u32,
    times: [i64; 2],
    value_type: u32,
    status: u32,
    value: [u32; 2],
}

/// Whether an NVLink sleeps to save power.
pub(super) fn is_link_asleep(device: &Device<'_>, link: u32) -> bool {
    const SLEEP: u32 = 2;
    let Ok(call) = device.nvml().lib().nvmlDeviceGetFieldValues else {
        return false;
    };
    let mut field = ScopedField {
        id: NVML_FI_DEV_NVLINK_GET_STATE,
        scope: link,
        ..ScopedField::default()
    };
    // SAFETY: the handle is valid while `device` lives, and the pointer is to one structure of the
    // declared layout.
    let code = unsafe { call(device.handle(), 1, (&raw mut field).cast()) };
    code == 0 && field.status == 0 && field.value[0] == SLEEP
}
