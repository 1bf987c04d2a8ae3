//! What a node remembers of its GPUs across restarts and boots. The functions are pure.
//!
//! A GPU that the node has had is *expected* until an operator accepts that it is gone. Expected
//! GPUs count for the node's class, and keep jobs that take whole nodes away. New GPUs are learned
//! without a question. One that takes the place of a missing GPU makes the node complete again, but
//! the change is reported until it is accepted.
//!
//! Condition `GpuReplaced` (warning): Another GPU has taken the place of one that the node had.
//! Fix: Run `trainyard node accept`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::HardwareOrders;

use super::gpus::{Cause, Offer, WithheldGpu};
use super::kernel_log::Report;
use super::xid::Class;

/// Most GPUs, and most reports, that are remembered.
const REMEMBERED_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Memory {
    /// The GPUs that the node has had since its hardware was last accepted.
    cards: Vec<Card>,
    /// The most that it had at one time.
    count: usize,
    /// The most that it had before its hardware was accepted.
    #[serde(default)]
    former_count: usize,
    /// GPUs that did not work when the hardware was accepted.
    written_off: Vec<Card>,
    /// The links of the GPUs.
    pub(super) links: super::links::History,
    /// The last orders that were carried out.
    accept_epoch: u64,
    retry_epoch: u64,
    /// The boot to which the following fields belong.
    boot_id: String,
    /// When an operator last retried the node.
    pub(super) retry_ns: Option<u64>,
    /// The kernel's reports since then that ask for a reset. The kernel's own log overwrites them
    /// in time.
    pub(super) resets: Vec<Report>,
    /// When a repair last reset each GPU, by its PCI address.
    reset_ns: BTreeMap<String, u64>,
    /// The last report from before the node first saw its GPUs. They may have been reset since.
    pub(super) old_until_ns: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Card {
    index: u32,
    uuid: String,
    model: String,
    address: String,
}

impl Card {
    fn of(gpu: &WithheldGpu) -> Option<Card> {
        Some(Card {
            index: gpu.index?,
            uuid: gpu.uuid.clone(),
            model: gpu.model.clone(),
            address: gpu.address.clone(),
        })
    }

    /// A GPU that fell off the bus has only an index.
    fn is(&self, gpu: &WithheldGpu) -> bool {
        if self.uuid.is_empty() || gpu.uuid.is_empty() {
            gpu.index == Some(self.index)
        } else {
            gpu.uuid == self.uuid
        }
    }
}

/// The offered GPUs in the form of withheld ones.
fn offered(offer: &Offer) -> Vec<WithheldGpu> {
    let gpus = offer.gpus.iter();
    gpus.map(|gpu| gpu.withheld(Cause::Occupied, String::new()))
        .collect()
}

impl Memory {
    /// Forgets what a reboot repairs.
    pub(super) fn enter_boot(&mut self, boot_id: &str) {
        if self.boot_id != boot_id {
            boot_id.clone_into(&mut self.boot_id);
            (self.retry_ns, self.old_until_ns) = (None, None);
            self.resets.clear();
            self.links.enter_boot();
            self.reset_ns.clear();
        }
    }

    /// Forgets the reports of a GPU that was reset at this time.
    pub(super) fn note_reset(&mut self, address: String, time_ns: u64) {
        self.resets.retain(|report| report.address != address);
        self.reset_ns.insert(address, time_ns);
    }

    /// Whether the GPU was reset after this report.
    pub(super) fn is_outdated(&self, report: &Report) -> bool {
        Some(&report.time_ns) <= self.reset_ns.get(&report.address)
    }

    /// Keeps the reports that ask for a reset.
    pub(super) fn note(&mut self, reports: &[Report]) {
        if self.count == 0 && self.former_count == 0 {
            self.old_until_ns = reports.iter().map(|it| it.time_ns).max();
        }
        for report in reports {
            let is_same = |it: &Report| it.address == report.address && it.xid == report.xid;
            if let Some(known) = self.resets.iter_mut().find(|it| is_same(it))
                && Some(known.time_ns) <= self.old_until_ns
            {
                known.time_ns = known.time_ns.max(report.time_ns);
            }
            if matches!(report.class(), Some((Class::Reset, _)))
                && self.retry_ns.is_none_or(|retry| report.time_ns > retry)
                && self.resets.len() < REMEMBERED_MAX
                && !self.resets.iter().any(is_same)
            {
                self.resets.push(report.clone());
            }
        }
    }

    /// Carries out the orders that are new. `offer`: what the operator saw.
    pub(super) fn obey(&mut self, orders: HardwareOrders, offer: &Offer, now_ns: u64) {
        if ![0, self.retry_epoch].contains(&orders.retry_epoch) {
            self.retry_epoch = orders.retry_epoch;
            self.retry_ns = Some(now_ns);
            self.resets.clear();
        }
        if ![0, self.accept_epoch].contains(&orders.accept_epoch) {
            self.accept_epoch = orders.accept_epoch;
            // A driver that does not respond says nothing about the GPUs.
            if offer.fault.is_empty() {
                let is_well =
                    |gpu: &&WithheldGpu| matches!(gpu.cause, Cause::Occupied | Cause::Excluded);
                let broken = offer.withheld.iter().filter(|gpu| !is_well(gpu));
                self.written_off = broken.filter_map(Card::of).collect();
                self.links.accept();
                self.former_count = self.former_count.max(self.count);
                (self.cards, self.count) = (Vec::new(), 0);
            }
        }
    }

    /// Learns the GPUs of the offer, marks those that are expected, and adds those that it lacks.
    pub(super) fn complete(&mut self, offer: &mut Offer) {
        let offered = offered(offer);
        self.written_off
            .retain(|card| !offered.iter().any(|gpu| card.is(gpu)));
        self.identify(offer, &offered);
        for gpu in &mut offer.withheld {
            gpu.accepted =
                gpu.cause != Cause::Occupied && self.written_off.iter().any(|card| card.is(gpu));
            gpu.expected = gpu.index.is_some() && !gpu.accepted;
            if gpu.cause == Cause::Excluded {
                // A display card beside the others never was part of what the node's class
                // promises.
                let is_alike = offered.iter().any(|other| other.model == gpu.model);
                let known = self.cards.iter().position(|card| card.is(gpu));
                gpu.expected = is_alike && known.is_some();
                if let Some(known) = known.filter(|_| !is_alike) {
                    self.cards.remove(known);
                    self.count = self.count.saturating_sub(1);
                }
            }
        }
        let expected = offer.withheld.iter().filter(|gpu| gpu.expected);
        let all: Vec<WithheldGpu> = offered.iter().chain(expected).cloned().collect();
        let present: Vec<&WithheldGpu> = all
            .iter()
            .filter(|gpu| gpu.cause != Cause::Missing)
            .collect();
        if self.cards.is_empty() {
            self.count = self.count.max(all.len());
        }
        self.count = self.count.max(present.len());
        if self.count >= self.former_count {
            self.former_count = 0;
        }
        offer.former_count = self.former_count;
        self.learn(&all);
        let is_listed = |card: &&Card| {
            offered
                .iter()
                .chain(&offer.withheld)
                .any(|gpu| card.is(gpu))
        };
        let absent = self.cards.iter().filter(|card| !is_listed(card));
        offer.absent = absent.map(absent_gpu).collect();

        // Of the GPUs that are gone, as many are lacking as no other has replaced. A new GPU in the
        // same slot tells which.
        let mut lacking = self.count - present.len();
        let missing = offer
            .withheld
            .iter_mut()
            .filter(|gpu| gpu.expected && gpu.cause == Cause::Missing);
        let mut gone: Vec<&mut WithheldGpu> = missing.chain(&mut offer.absent).collect();
        gone.sort_by_key(|gone| present.iter().any(|gpu| gpu.address == gone.address));
        for gpu in gone {
            gpu.expected = lacking > 0;
            lacking = lacking.saturating_sub(1);
        }
        let unknown = WithheldGpu {
            reason: "a GPU that had failed is missing since the host was booted".to_owned(),
            cause: Cause::Missing,
            expected: true,
            ..WithheldGpu::default()
        };
        offer.absent.extend(std::iter::repeat_n(unknown, lacking));
    }

    /// Names the GPUs that the driver cannot identify after the cards that it does not list.
    fn identify(&self, offer: &mut Offer, offered: &[WithheldGpu]) {
        let listed = offered.iter().chain(&offer.withheld);
        let listed: Vec<String> = listed.map(|gpu| gpu.uuid.clone()).collect();
        for gpu in offer.withheld.iter_mut().filter(|gpu| gpu.uuid.is_empty()) {
            let mut unlisted = self
                .cards
                .iter()
                .filter(|card| !listed.contains(&card.uuid));
            if let Some(card) = unlisted.find(|card| card.is(gpu)) {
                gpu.uuid.clone_from(&card.uuid);
                gpu.model.clone_from(&card.model);
                gpu.address.clone_from(&card.address);
            }
        }
    }

    fn learn(&mut self, gpus: &[WithheldGpu]) {
        for card in gpus
            .iter()
            .filter_map(Card::of)
            .filter(|it| !it.uuid.is_empty())
        {
            let has_room = self.cards.len() < REMEMBERED_MAX;
            match self.cards.iter_mut().find(|known| known.uuid == card.uuid) {
                Some(known) => *known = card,
                None if has_room => self.cards.push(card),
                None => {}
            }
        }
    }
}

fn absent_gpu(card: &Card) -> WithheldGpu {
    let place = match card.address.as_str() {
        "" => String::new(),
        address => format!(" from PCI address {address}"),
    };
    WithheldGpu {
        index: Some(card.index),
        uuid: card.uuid.clone(),
        model: card.model.clone(),
        address: card.address.clone(),
        reason: format!("it is missing{place} since the host was booted"),
        cause: Cause::Missing,
        ..WithheldGpu::default()
    }
}

#[cfg(test)]
mod tests;
