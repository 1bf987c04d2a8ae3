//! Describes the node to the schedulers: CPUs, memory, GPUs and addresses.
//!
//! CPUs, memory and the operating system are read once at startup, with sysinfo. GPUs come from
//! NVIDIA's management library, which `nvml` loads in a helper process because it can hang with a
//! broken driver and would add to the agent's memory. [`driver`] queries it, and [`gpus`] decides
//! what to offer. Must never fail: a node without GPUs, or with a hung driver, is still a node.

pub mod access;
mod allocated;
mod amd;
pub mod card;
mod cuda;
mod devices;
pub mod driver;
pub mod filter;
pub mod gpus;
mod health;
mod kernel;
pub mod kernel_log;
pub mod kinds;
pub mod links;
mod memory;
mod mig;
mod nvml;
pub(crate) mod poller;
pub(crate) mod remedy;
mod usage;
pub mod withheld;
mod withholding;
mod xid;

use std::path::Path;
use std::time::Duration;

use sysinfo::System;
use trainyard_proto::v1::{Gpu, GpuSource, ImageReference, Inventory};
use trainyard_shared::job::gpu_links::{closeness, in_order};
use trainyard_shared::text::plural;

use crate::os::image;
use crate::os::machine::machine;
use crate::os::network::{hardware_address, interface_of};
use crate::process::helper::Helper;

pub(crate) use cuda::CudaRequest;
use filter::GpuFilter;
use gpus::FoundGpu;
pub(crate) use nvml::NvmlRequest;

/// Longest wait for the driver in [`describe_gpus`].
const SUMMARY_MAX: Duration = Duration::from_secs(30);

/// What the administrator says of the node.
#[derive(Debug, Clone)]
pub struct Options<'a> {
    /// Address for the other nodes.
    pub address: String,
    /// See [`crate::os::confinement::Confinement::name`].
    pub confinement: &'a str,
    /// See [`crate::os::controllers::Controllers::names`].
    pub bounded: Vec<String>,
    /// The system as an image; by default that of /etc/os-release.
    pub image: Option<ImageReference>,
    /// Users that tasks may run as; the first is the default.
    pub task_users: Vec<String>,
    /// Whether the agent can export directories.
    pub can_export: bool,
    /// Where the node is in the network; may be empty.
    pub topology: &'a str,
    /// Labels that jobs can require.
    pub labels: Vec<String>,
}

/// Where the GPUs of a node come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gpus {
    /// The administrator says how many there are.
    Declared(u32),
    /// The driver named them.
    Found(Vec<FoundGpu>),
}

/// What was found, for the scheduler.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeDescription {
    /// All of it.
    pub inventory: Inventory,
    /// Never empty.
    pub node_class: String,
}

/// Everything but the GPUs.
#[must_use]
pub fn collect(options: &Options<'_>) -> Inventory {
    let machine = machine();
    Inventory {
        address: options.address.clone(),
        runs_slurm_jobs: true,
        unpacks_contexts: true,
        continues_jobs: true,
        feature_level: trainyard_shared::rpc::FEATURE_LEVEL,
        reads_array_numbers: true,
        cpus: machine.cpus,
        memory_bytes: machine.memory_bytes,
        gpu_source: GpuSource::Unspecified.into(),
        os: machine.os,
        kernel: machine.kernel,
        architecture: System::cpu_arch(),
        confinement: options.confinement.to_owned(),
        bounded: options.bounded.clone(),
        image: options.image.clone().or_else(|| {
            let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
            image::of_os_release(&text)
        }),
        task_users: options.task_users.clone(),
        mac: interface_of(&options.address)
            .and_then(|interface| hardware_address(&interface))
            .unwrap_or_default(),
        can_export: options.can_export,
        topology: options.topology.to_owned(),
        labels: options.labels.clone(),
        ..Default::default()
    }
}

/// Completes an inventory. `class` is the administrator's; by default one is made of what is there.
#[must_use]
pub fn with_gpus(
    mut inventory: Inventory,
    gpus: Gpus,
    filter: &GpuFilter,
    class: Option<&str>,
) -> NodeDescription {
    let filter = match &gpus {
        Gpus::Declared(_) => GpuFilter::default().status(&[]),
        Gpus::Found(found) => filter.status(found),
    };
    let (gpus, source) = match gpus {
        Gpus::Declared(count) => (declared(count), GpuSource::Declared),
        Gpus::Found(found) => {
            let found = found.into_iter().map(to_proto).collect();
            (in_order(found, closeness), GpuSource::Nvml)
        }
    };
    let node_class = match class {
        Some(class) if !class.is_empty() => class.to_owned(),
        Some(_) | None => default_class(&gpus, inventory.cpus),
    };
    if !gpus.is_empty() {
        inventory.gpu_source = source.into();
        inventory.gpu_filter = Some(filter);
    }
    inventory.gpus = gpus;
    NodeDescription {
        inventory,
        node_class,
    }
}

fn declared(count: u32) -> Vec<Gpu> {
    (0..count)
        .map(|index| Gpu {
            index,
            uuid: format!("declared-{index}"),
            model: "declared".to_owned(),
            ..Gpu::default()
        })
        .collect()
}

fn to_proto(gpu: FoundGpu) -> Gpu {
    Gpu {
        index: gpu.index,
        uuid: gpu.uuid,
        model: gpu.model,
        memory_bytes: gpu.memory_bytes,
        nvlinks: gpu.links.nvlinks,
        pcie_switch: gpu.links.pcie_switch,
        numa_node: gpu.links.numa_node,
        ..Gpu::default()
    }
}

/// `gpu4-declared`, `gpu8-nvidia-a100-sxm4-80gb`, `cpu2`.
fn default_class(gpus: &[Gpu], cpus: u32) -> String {
    let Some(first) = gpus.first() else {
        return format!("cpu{cpus}");
    };
    let mixed = gpus.iter().any(|gpu| gpu.model != first.model);
    let model = if mixed { "mixed" } else { &first.model };
    let words: Vec<String> = model
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_ascii_lowercase)
        .collect();
    format!("gpu{}-{}", gpus.len(), words.join("-"))
}

/// Describes the host's GPUs, as in `2 GPUs (NVIDIA H200)`. `None`: it has none.
///
/// # Errors
/// Why its GPUs cannot be used.
pub async fn describe_gpus(helper: &Helper) -> Result<Option<String>, String> {
    let gpus = match helper.ask_within(NvmlRequest, SUMMARY_MAX).await {
        Ok(answer) if answer.fault.is_empty() => answer.gpus,
        Ok(answer) if has_nvidia() => return Err(answer.fault),
        Err(error) if has_nvidia() => return Err(error.to_string()),
        Ok(_) | Err(_) => Vec::new(),
    };
    let count = plural::count(gpus.len() as u64, "GPU");
    Ok(gpus.first().map(|gpu| format!("{count} ({})", gpu.model)))
}

/// Describes the host's GPUs, CPUs and memory in one line.
pub async fn summary(helper: &Helper) -> String {
    let machine = machine();
    let rest = format!(
        "{}, {} of memory",
        plural::count(machine.cpus.into(), "CPU"),
        trainyard_shared::text::size::format(machine.memory_bytes)
    );
    match describe_gpus(helper).await {
        Ok(gpus) => format!("{}, {rest}", gpus.as_deref().unwrap_or("no GPUs")),
        Err(_) => format!(
            "{rest}, and GPUs whose driver has not responded yet: see `trainyard node show` for details"
        ),
    }
}

/// Whether the host has GPUs of NVIDIA, or at least their driver.
#[must_use]
pub fn has_nvidia() -> bool {
    let listed = kernel::nvidia_gpus(Path::new(kernel::PCI_DEVICES));
    listed.is_some_and(|count| count > 0) || Path::new(devices::CONTROL).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu(model: &str) -> Gpu {
        Gpu {
            model: model.to_owned(),
            ..Gpu::default()
        }
    }

    #[test]
    fn a_node_class_describes_the_hardware() {
        assert_eq!(default_class(&declared(4), 2), "gpu4-declared");
        assert_eq!(default_class(&[], 2), "cpu2");
        assert_eq!(
            default_class(&[gpu("NVIDIA A100-SXM4-80GB")], 2),
            "gpu1-nvidia-a100-sxm4-80gb"
        );
        assert_eq!(default_class(&[gpu("A"), gpu("B")], 2), "gpu2-mixed");
    }

    #[test]
    fn an_inventory_says_where_its_gpus_come_from() {
        let complete = |gpus| {
            let node = Inventory {
                cpus: 2,
                ..Inventory::default()
            };
            with_gpus(node, gpus, &GpuFilter::default(), None)
        };
        let none = complete(Gpus::Found(Vec::new()));
        assert_eq!(none.node_class, "cpu2");
        assert_eq!(none.inventory.gpu_source(), GpuSource::Unspecified);
        assert_eq!(complete(Gpus::Declared(0)), none);
        let declared = complete(Gpus::Declared(4));
        assert_eq!(declared.node_class, "gpu4-declared");
        assert_eq!(declared.inventory.gpu_source(), GpuSource::Declared);
    }
}
