//! Queries NVIDIA's management library for the host's GPUs, their faults and their links. Runs in a
//! helper process.
//!
//! The failure of one GPU does not affect the others. The whole query fails only if the driver
//! cannot be reached.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};
use serde::{Deserialize, Serialize};

use super::gpus::{Answer, Cause, FoundGpu, Links, Remedy, WithheldGpu};
use super::health;
use super::kernel::{self, PCI_DEVICES};
use super::links::query;
use super::usage::Usage;
use super::{amd, devices, mig};
use crate::process::helper::{Failure, Request};

/// A change of clocks has finished after this time.
const CLOCK_CHANGE: Duration = Duration::from_millis(100);
const LOST: &str = "it fell off the bus; reboot the host";
pub(super) const VERSION_MISMATCH: &str = "the NVIDIA driver was upgraded while it was loaded and no longer matches its library: reboot the host";
const NEEDS_RESET: &str = "it needs a reset; run `nvidia-smi --gpu-reset`";

/// Asks for the GPUs by NVIDIA's management library.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NvmlRequest;

impl Request for NvmlRequest {
    type Answer = Answer;
    const KIND: &'static str = "nvml";

    fn what(&self) -> String {
        "querying the NVIDIA management library".to_owned()
    }

    fn perform(self) -> Result<Answer, Failure> {
        let present = kernel::nvidia_gpus(Path::new(PCI_DEVICES));
        let mut answer = match Nvml::init().and_then(|nvml| Ok((nvml.device_count()?, nvml))) {
            Ok((0, _)) if present.is_some_and(|count| count > 0) => Answer::fault(
                "the NVIDIA driver is running but lists no GPU, although the host has GPUs",
            ),
            Ok((count, nvml)) => ask(&nvml, count),
            // Containers and some virtual machines have the driver's devices, but list no card.
            Err(error) if Path::new(devices::CONTROL).exists() => {
                unanswered(&error, present.max(Some(1)))
            }
            Err(error) => unanswered(&error, present),
        };
        amd::add_to(&mut answer);
        if answer.driver_version.is_empty() && !answer.gpus.is_empty() {
            // The amdgpu driver that is part of the kernel has no version of its own.
            let mut modules = ["nvidia", "amdgpu"].into_iter();
            let read =
                |module| std::fs::read_to_string(format!("/sys/module/{module}/version")).ok();
            let version = modules.find_map(read).unwrap_or_default();
            version.trim().clone_into(&mut answer.driver_version);
        }
        Ok(answer)
    }
}

/// What it means that the library cannot be asked. `present`: GPUs of NVIDIA, if the kernel says.
fn unanswered(error: &NvmlError, present: Option<usize>) -> Answer {
    let has_some = present.is_some_and(|count| count > 0);
    match error {
        NvmlError::LibloadingError(_) | NvmlError::LibraryNotFound if !has_some => {
            Answer::default()
        }
        // Images of clouds have the library on hosts without a GPU as well.
        NvmlError::DriverNotLoaded if present == Some(0) => Answer::default(),
        NvmlError::LibloadingError(_) | NvmlError::LibraryNotFound => Answer::fault(
            "the host has NVIDIA GPUs, but libnvidia-ml.so.1 cannot be loaded: install their driver, or add its directory to the linker's cache with `ldconfig` or to the agent's LD_LIBRARY_PATH",
        ),
        NvmlError::DriverNotLoaded => Answer::fault("the NVIDIA driver is not loaded"),
        NvmlError::LibRmVersionMismatch => Answer::fault(VERSION_MISMATCH),
        error => Answer::fault(format!("cannot query the NVIDIA driver: {error}")),
    }
}

fn ask(nvml: &Nvml, count: u32) -> Answer {
    let mut answer = Answer {
        driver_version: nvml.sys_driver_version().unwrap_or_default(),
        ..Answer::default()
    };
    let mut devices = Vec::new();
    for index in 0..count {
        let mut known = WithheldGpu {
            index: Some(index),
            ..WithheldGpu::default()
        };
        match look(nvml, index, &mut known) {
            Ok((gpu, device)) => {
                answer.gpus.push(gpu);
                devices.push((index, device));
            }
            Err(reason) => answer.withheld.push(WithheldGpu {
                // Any other error may pass, and must not stop a job that is still working.
                cause: match reason.as_str() {
                    LOST | NEEDS_RESET => Cause::Failed,
                    _ => Cause::Failing,
                },
                remedy: match reason.as_str() {
                    LOST => Some(Remedy::Reboot),
                    NEEDS_RESET => Some(Remedy::Reset),
                    _ => None,
                },
                reason,
                ..known
            }),
        }
    }
    for (gpu, links) in answer.gpus.iter_mut().zip(links(&devices)) {
        gpu.links = links;
    }
    for (gpu, (_, device)) in answer.gpus.iter().zip(&devices) {
        answer.links.push(query::read(gpu, device));
        let usage = Usage::read(device);
        answer.occupancies.push(usage.occupancy(&gpu.uuid));
        answer.loads.extend(usage.load(&gpu.uuid));
    }
    answer
}

/// A GPU that can be offered, or why not. `known`: what it says of itself before it fails.
fn look<'n>(
    nvml: &'n Nvml,
    index: u32,
    known: &mut WithheldGpu,
) -> Result<(FoundGpu, Device<'n>), String> {
    let device = nvml.device_by_index(index).map_err(broken)?;
    known.uuid = device.uuid().map_err(broken)?;
    known.model = device.name().map_err(broken)?;
    known.address = address(&device).unwrap_or_default();
    let memory_bytes = match device.memory_info() {
        Ok(memory) => memory.total,
        Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => return Err(broken(error)),
        Err(_) => 0,
    };
    let minor = match device.minor_number() {
        Ok(minor) => Some(minor),
        Err(
            NvmlError::NotSupported
            | NvmlError::FunctionNotFound
            | NvmlError::FailedToLoadSymbol(_),
        ) => None,
        // One faulty GPU must not turn the device filter off for the others.
        Err(error) => return Err(broken(error)),
    };
    let gpu = FoundGpu {
        index,
        number: Some(index),
        minor,
        kind: mig::kind(nvml, &device, minor)?,
        uuid: known.uuid.clone(),
        model: known.model.clone(),
        memory_bytes,
        address: known.address.clone(),
        slowed: slowed(&device),
        links: Links::default(),
        health: health::of(&device),
    };
    Ok((gpu, device))
}

/// PCI address without the function, as the kernel writes it.
fn address(device: &Device<'_>) -> Option<String> {
    let pci = device.pci_info().ok()?;
    let (domain, bus, device) = (pci.domain, pci.bus, pci.device);
    Some(format!("{domain:04x}:{bus:02x}:{device:02x}"))
}

/// Why a GPU is held back. That it keeps to its power limit is usual and no reason.
fn slowed(device: &Device<'_>) -> String {
    let reasons = health::clock_events(device);
    let heat = ThrottleReasons::HW_THERMAL_SLOWDOWN | ThrottleReasons::SW_THERMAL_SLOWDOWN;
    if reasons.intersects(heat) {
        "it is too hot; check its cooling".to_owned()
    } else if reasons.contains(ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN) {
        "the power supply is slowing it down; check the power supply".to_owned()
    } else if is_slowed_by_hardware(reasons) {
        // The driver also reports this while the clocks change.
        std::thread::sleep(CLOCK_CHANGE);
        if is_slowed_by_hardware(health::clock_events(device)) {
            "a hardware slowdown has at least halved its clocks; check its power cables, the power supply and the cooling".to_owned()
        } else {
            String::new()
        }
    } else {
        String::new()
    }
}

fn is_slowed_by_hardware(reasons: ThrottleReasons) -> bool {
    reasons.contains(ThrottleReasons::HW_SLOWDOWN) && !reasons.contains(ThrottleReasons::GPU_IDLE)
}

fn broken(error: NvmlError) -> String {
    match error {
        NvmlError::GpuLost => LOST.to_owned(),
        NvmlError::ResetRequired => NEEDS_RESET.to_owned(),
        error => format!("the NVIDIA driver cannot query it: {error}"),
    }
}

/// How each GPU is linked to the others. What cannot be found out is left out: jobs run without it.
fn links(devices: &[(u32, Device<'_>)]) -> Vec<Links> {
    let pci = Path::new(PCI_DEVICES);
    let addresses: Vec<Option<String>> = devices
        .iter()
        .map(|(_, device)| Some(format!("{}.0", address(device)?)))
        .collect();
    let ports: Vec<(u32, Option<PathBuf>)> = devices
        .iter()
        .zip(&addresses)
        .map(|((index, _), address)| {
            let port = address.as_ref().and_then(|at| kernel::port(pci, at));
            (*index, port)
        })
        .collect();
    let of = |((index, device), address): (&(u32, Device<'_>), &Option<String>)| {
        let others = devices.iter().filter(|(other, _)| other != index);
        // Also true if they are connected through an NVSwitch.
        let by_nvlink = |(_, other): &&(u32, Device<'_>)| {
            let status = device.p2p_status(other, P2pCapabilitiesIndex::NvLink);
            matches!(status, Ok(P2pStatus::Ok))
        };
        Links {
            nvlinks: others.filter(by_nvlink).map(|other| other.0).collect(),
            pcie_switch: first_beside(*index, &ports),
            numa_node: address.as_ref().and_then(|at| kernel::numa_node(pci, at)),
        }
    };
    devices.iter().zip(&addresses).map(of).collect()
}

/// The first GPU on the same port; `None` if this GPU is alone there, or the port is unknown.
fn first_beside(index: u32, ports: &[(u32, Option<PathBuf>)]) -> Option<u32> {
    let (_, port) = ports.iter().find(|(other, _)| *other == index)?;
    let port = port.as_ref()?;
    let beside = ports
        .iter()
        .filter(|(_, other)| other.as_ref() == Some(port));
    let beside: Vec<u32> = beside.map(|(other, _)| *other).collect();
    beside.iter().min().filter(|_| beside.len() > 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_on_one_port_are_named_after_the_first() {
        let port = |name: &str| Some(PathBuf::from(name));
        let ports = [(0, port("a")), (1, None), (2, port("b")), (3, port("a"))];
        let first = [0, 1, 2, 3].map(|index| first_beside(index, &ports));
        assert_eq!(first, [Some(0), None, None, Some(0)]);
    }

    #[test]
    fn a_host_without_gpus_needs_no_driver_and_one_with_gpus_does() {
        let fault = |error, present| unanswered(&error, present).fault;
        assert_eq!(fault(NvmlError::LibraryNotFound, None), "");
        assert_eq!(fault(NvmlError::LibraryNotFound, Some(0)), "");
        assert_eq!(fault(NvmlError::DriverNotLoaded, Some(0)), "");
        assert!(fault(NvmlError::LibraryNotFound, Some(8)).contains("ldconfig"));
        assert!(fault(NvmlError::DriverNotLoaded, Some(8)).contains("not loaded"));
        assert!(fault(NvmlError::DriverNotLoaded, None).contains("not loaded"));
        assert!(fault(NvmlError::LibRmVersionMismatch, Some(8)).contains("upgraded"));
        assert!(fault(NvmlError::Unknown, None).contains("an internal driver error"));
    }
}
