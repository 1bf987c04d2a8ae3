//! Decides which NVLinks, fabric routes and PCIe links of the offered GPUs are degraded. The
//! functions are pure.
//!
//! A degraded link is only a warning, because jobs still give correct results. A link that saves
//! power, or was never connected, must not be reported.
//!
//! Condition `GpuFabricDegraded` (warning): The [NVLink
//! fabric](docs/reference/gpu-faults.md#degraded-links) is degraded, a host's only GPU has not
//! joined it, or the IMEX domain needs a recovery. Fix: See the message and the fabric manager's
//! log.
//!
//! Condition `GpuNvlinkDegraded` (warning): Some
//! [NVLinks](docs/reference/gpu-faults.md#degraded-links) of a GPU are down. Fix: Reboot the host
//! and check the bridges, or run `trainyard node accept`.
//!
//! Condition `GpuPcieDegraded` (warning): The [PCIe
//! link](docs/reference/gpu-faults.md#degraded-links) of a GPU is too narrow, or too slow under
//! load. Fix: Reseat the card and check the BIOS, or run `trainyard node accept`.

pub(super) mod query;
pub mod reading;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::NodeCondition;

use self::reading::Reading;
use super::gpus::{Fabric, FoundGpu, Offer, Recovery};
use super::withholding::fabric_fault;
use crate::node::link_capacity::LinkCapacity;
use crate::observed::condition::warning;

/// The slowest performance state in which a GPU computes. Slower ones save power.
const COMPUTE_STATE: u32 = 2;
const ACCEPT: &str = "if this is intended, run `trainyard node accept`";

/// What is known about the links of each GPU, by UUID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History(BTreeMap<String, GpuLinks>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct GpuLinks {
    address: String,
    nvlinks: LinkCapacity,
    width: LinkCapacity,
    generation: LinkCapacity,
}

impl History {
    fn all(&mut self) -> impl Iterator<Item = &mut LinkCapacity> {
        let gpus = self.0.values_mut();
        gpus.flat_map(|gpu| [&mut gpu.nvlinks, &mut gpu.width, &mut gpu.generation])
    }

    /// Makes the current state of all links the expected one.
    pub(super) fn accept(&mut self) {
        self.all().for_each(LinkCapacity::accept);
    }

    /// A boot trains all links again.
    pub(super) fn enter_boot(&mut self) {
        self.all().for_each(LinkCapacity::forget_measurement);
    }

    /// Records the readings, and reports the degraded links.
    pub(super) fn compare(&mut self, offer: &Offer, readings: &[Reading]) -> Vec<NodeCondition> {
        // Without a driver or a fabric manager the node has an error already, and its links are
        // down for that reason.
        if offer.is_unusable() {
            return Vec::new();
        }
        self.0.retain(|uuid, known| {
            let is_in_place = |gpu: &FoundGpu| gpu.uuid == *uuid && gpu.address == known.address;
            offer.gpus.iter().any(is_in_place) || offer.not_offered().any(|gpu| gpu.uuid == *uuid)
        });
        let reading_of = |gpu: &FoundGpu| readings.iter().find(|reading| reading.uuid == gpu.uuid);
        let mut conditions = Vec::new();
        for gpu in &offer.gpus {
            let known = self.0.entry(gpu.uuid.clone()).or_default();
            known.address.clone_from(&gpu.address);
            if let Some(reading) = reading_of(gpu) {
                let peers = offer.gpus.iter().filter(|peer| peer.model == gpu.model);
                known.record(
                    gpu,
                    reading,
                    &peers.filter_map(reading_of).collect::<Vec<_>>(),
                );
                conditions.extend(fabric_condition(gpu, reading.fabric_health));
            }
            conditions.extend(fabric_fault(gpu).map(|fault| {
                let message = format!(
                    "{fault}; jobs still run on it, but check \"Fabric\" in `nvidia-smi -q`"
                );
                warning("GpuFabricDegraded", message)
            }));
            conditions.extend(known.conditions(&gpu.title()));
        }
        let needs_imex = |gpu: &FoundGpu| gpu.health.recovery == Some(Recovery::Imex);
        if offer.gpus.iter().any(needs_imex) {
            let message = "the driver asks for a recovery of the IMEX domain, so NVLink between hosts may fail; check `nvidia-imex-ctl -N`, and restart nvidia-imex on the domain's hosts";
            conditions.push(warning("GpuFabricDegraded", message.to_owned()));
        }
        conditions
    }
}

impl GpuLinks {
    /// `peers`: the host's GPUs of the same model.
    fn record(&mut self, gpu: &FoundGpu, reading: &Reading, peers: &[&Reading]) {
        if let Some(up) = reading.nvlinks {
            // A PCIe card may have no bridge, even if its neighbours have one.
            let is_module = ["SXM", "HBM3"].iter().any(|word| gpu.model.contains(word));
            let is_wired = up > 0 || is_module || gpu.health.fabric != Fabric::Unknown;
            let most = peers.iter().filter_map(|peer| peer.nvlinks).max();
            self.nvlinks
                .record(up, most.filter(|_| is_wired).unwrap_or(0));
        } else {
            self.nvlinks.forget_measurement();
        }
        // A virtual machine or a riser can limit a link by design, so the maximum is no evidence.
        let best = |link: fn(&Reading) -> Option<(u32, u32)>| {
            let current = peers.iter().filter_map(|peer| Some(link(peer)?.0));
            current.max().unwrap_or(0)
        };
        let state = reading.performance_state;
        let is_awake = state.map_or(reading.is_busy, |state| state <= COMPUTE_STATE);
        if let Some((lanes, most)) = reading.width {
            // Some models turn lanes off while idle, but then their idle peers do too.
            let is_wider = |peer: &&Reading| {
                (peer.performance_state, peer.is_busy) == (state, reading.is_busy)
                    && peer
                        .width
                        .is_some_and(|(other, _)| other > lanes && other >= most)
            };
            if lanes >= most || is_awake || peers.iter().any(is_wider) {
                self.width.record(lanes, most.min(best(|peer| peer.width)));
            }
        }
        if let Some((generation, highest)) = reading.generation
            && (generation >= highest || is_awake && reading.is_busy)
        {
            self.generation
                .record(generation, highest.min(best(|peer| peer.generation)));
        }
    }

    fn conditions(&self, title: &str) -> Vec<NodeCondition> {
        let nvlinks = self.nvlinks.shortfall().map(|(up, expected)| {
            let message = format!(
                "{title}: {up} of {expected} NVLinks are up, which slows down jobs with several GPUs; check `nvidia-smi nvlink --status` and reboot the host; {ACCEPT}"
            );
            warning("GpuNvlinkDegraded", message)
        });
        let width = self
            .width
            .shortfall()
            .map(|(lanes, most)| format!("width x{lanes} instead of x{most}"));
        let speed = self.generation.shortfall().map(|(generation, highest)| {
            format!("generation {generation} instead of {highest} under load")
        });
        let problems: Vec<String> = width.into_iter().chain(speed).collect();
        let pcie = (!problems.is_empty()).then(|| {
            let message = format!(
                "{title}: its PCIe link has {}; reseat the card and check the slot's BIOS settings; {ACCEPT}",
                problems.join(" and ")
            );
            warning("GpuPcieDegraded", message)
        });
        nvlinks.into_iter().chain(pcie).collect()
    }
}

/// The mask has fields of two bits, in which 1 is true, and from bit 8 the code of a configuration
/// error. Recoveries in progress are not reported.
fn fabric_condition(gpu: &FoundGpu, mask: u32) -> Option<NodeCondition> {
    let problems = [
        (mask & 3 == 1).then_some("degraded bandwidth"),
        ((mask >> 4) & 3 == 1).then_some("an unhealthy route"),
        ((mask >> 8) & 15 > 1).then_some("an incorrect configuration"),
    ];
    let problems: Vec<&str> = problems.into_iter().flatten().collect();
    (!problems.is_empty()).then(|| {
        let message = format!(
            "{}: its NVLink fabric reports {}; check \"Fabric\" in `nvidia-smi -q`, and the fabric manager's log",
            gpu.title(),
            problems.join(" and ")
        );
        warning("GpuFabricDegraded", message)
    })
}

#[cfg(test)]
mod tests;
