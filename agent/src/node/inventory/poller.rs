//! The task that queries the GPU driver, reads the kernel's log, and publishes what the node
//! offers.
//!
//! Helper processes query the driver, because it can hang. In that case the node reports the fault
//! and accepts no jobs, running jobs continue, and the kernel's reports and the operators' orders
//! still take effect.
//!
//! Condition `GpuExcluded` (warning): `exclude_gpus` names a GPU that the node has offered before,
//! or one that the host does not have. Fix: Run `trainyard node accept`, or correct the setting.
//!
//! Condition `GpuFaults` (warning): Within the last day, the kernel reported an [Xid
//! error](docs/reference/gpu-faults.md#xid-errors) that indicates a faulty GPU. Fix: Monitor the
//! GPU. If the error recurs, have the GPU tested.
//!
//! Condition `GpuSlow` (warning): A GPU is throttled because of heat, its power supply or a
//! hardware slowdown. Fix: Check cooling and power.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{error, info, warn};
use trainyard_proto::v1::{HardwareOrders, NodeCondition};
use trainyard_shared::job::gpu_sharing::card_of;

use super::cuda::Probe;
use super::devices;
use super::gpus::{Answer, Cause, Fabric, GpuLoad, LastAnswer, Offer, WithheldGpu};
use super::kernel_log::{Culprit, KERNEL_LOG, KernelLog, Report};
use super::memory::Memory;
use super::nvml::NvmlRequest;
use super::withholding::{self, Evidence};
use crate::config::GpuName;
use crate::layout::AttemptKey;
use crate::observed::ObservedState;
use crate::observed::condition::warning;
use crate::os::clock;
use crate::os::file::replace_json;
use crate::process::helper::{Helper, HelperError};

/// Sources of conditions: the offer, [`devices`], and the kernel's log.
const CONDITION_SOURCE: &str = "gpus";
const DEVICES: &str = "gpu devices";
const KERNEL: &str = "gpu faults";
/// For how long a fault is reported.
const FAULTS_REPORTED_NS: u64 = 24 * 3_600 * 1_000_000_000;
/// Longest that the driver may take; its helper is given up then.
const ANSWER_MAX: Duration = Duration::from_secs(600);
/// A driver that takes longer is no use to jobs either: the node says so, and keeps waiting.
const SLOW: Duration = Duration::from_secs(120);
/// Between two queries.
const INTERVAL: Duration = Duration::from_secs(60);
/// While the node accepts no jobs, or a GPU is occupied or joining its fabric.
const FAULT_INTERVAL: Duration = Duration::from_secs(10);
/// After a helper that hung: one that hangs in the kernel stays, and they must not pile up.
const HANG_INTERVAL: Duration = Duration::from_secs(1800);
/// Between two reads of the kernel's log, which cost one system call.
const LOG_INTERVAL: Duration = Duration::from_secs(3);

/// What the poller shares with the attempts.
#[derive(Debug)]
pub(super) struct Shared {
    log: Mutex<KernelLog>,
    pub(super) holdings: Mutex<Holdings>,
    /// A job has failed since CUDA was last tried.
    pub(super) job_failed: AtomicBool,
    /// The PCI address and time of each reset since the last query. Queries and resets hold this
    /// lock, because each would make the other fail.
    pub(super) resets: tokio::sync::Mutex<Vec<(String, u64)>>,
}

/// The GPUs of attempts.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// Once for each attempt that holds it now.
    pub(super) now: Vec<u32>,
    /// Those of the previous agent's attempts that have not been resumed yet.
    pub(super) recorded: BTreeMap<AttemptKey, Vec<u32>>,
    /// Released since the last query started.
    pub(super) released: BTreeSet<u32>,
    /// When a query last started, or an attempt last released GPUs.
    pub(super) seen: Option<Instant>,
    /// The ID of a process that the last query found on a GPU that no attempt held.
    pub(super) foreign_process: Option<u32>,
}

impl Holdings {
    /// The cards on which attempts may have had processes since the last query started.
    fn cards(&self) -> BTreeSet<u32> {
        let recorded = self.recorded.values().flatten().copied().map(card_of);
        let held = self.now.iter().chain(&self.released).copied();
        held.chain(recorded).collect()
    }
}

impl Shared {
    pub(super) fn reports(&self) -> Vec<Report> {
        let mut log = self.log.lock();
        log.reports().iter().cloned().collect()
    }
}

/// What a poller needs.
#[derive(Debug)]
pub struct Settings {
    /// Runs the queries.
    pub helper: Helper,
    /// For the offer of this boot.
    pub offer_file: PathBuf,
    /// For what outlasts boots.
    pub memory_file: PathBuf,
    /// Of the host.
    pub boot_id: String,
    /// The setting `exclude_gpus`.
    pub excluded: Vec<GpuName>,
    /// The GPUs of the attempts that the previous agent left unfinished.
    pub recorded: BTreeMap<AttemptKey, Vec<u32>>,
    /// Takes the conditions.
    pub observed: ObservedState,
}

pub(super) struct Poller {
    settings: Settings,
    pub(super) offer: watch::Sender<Option<Offer>>,
    pub(super) loads: watch::Sender<Vec<GpuLoad>>,
    pub(super) shared: Arc<Shared>,
    orders: watch::Receiver<HardwareOrders>,
    memory: Memory,
    /// The GPUs of a private site; `None`: all.
    allocated: Option<Vec<String>>,
    /// The driver's last list.
    answer: Option<Answer>,
    /// GPUs that jobs held while that list was made.
    held: BTreeSet<u32>,
    /// Why the driver gives no newer one; empty: it does.
    fault: String,
    cuda: Probe,
    /// The kernel's last report that was a fault.
    last_fault: Option<Report>,
}

impl Poller {
    /// Publishes the offer of this boot, if one was saved.
    pub(super) fn new(settings: Settings, orders: watch::Receiver<HardwareOrders>) -> Self {
        let text = std::fs::read(&settings.offer_file).unwrap_or_default();
        let known = LastAnswer::recall(&text, &settings.boot_id);
        let mut memory: Memory = load(&settings.memory_file);
        memory.enter_boot(&settings.boot_id);
        let mut poller = Self {
            offer: watch::Sender::new(known),
            loads: watch::Sender::new(Vec::new()),
            shared: Arc::new(Shared {
                log: Mutex::new(KernelLog::open(Path::new(KERNEL_LOG))),
                holdings: Mutex::new(Holdings {
                    recorded: settings.recorded.clone(),
                    ..Holdings::default()
                }),
                job_failed: AtomicBool::new(false),
                resets: tokio::sync::Mutex::default(),
            }),
            orders,
            memory,
            allocated: crate::os::allocation::current().map(|part| part.gpus.clone()),
            answer: None,
            held: BTreeSet::new(),
            fault: String::new(),
            cuda: Probe::default(),
            last_fault: None,
            settings,
        };
        let silent = Answer::fault("the NVIDIA driver has not responded since the host was booted");
        let first = poller.offer.borrow().clone();
        let first = first.unwrap_or_else(|| Offer::default().after(silent));
        let observed = &poller.settings.observed;
        observed.set_conditions(CONDITION_SOURCE, first.conditions());
        poller.refresh();
        poller
    }

    /// Runs until no one can ask for a check any more.
    pub(super) async fn run(mut self, mut checks: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut waiting: Vec<oneshot::Sender<()>> = Vec::new();
        loop {
            let (pause, has_hung) = self.ask().await;
            // Waiting callers get the current offer.
            waiting.clear();
            let due = Instant::now() + pause;
            loop {
                let reads_log = self.has_gpus();
                tokio::select! {
                    check = checks.recv() => match check {
                        // It is dropped, so that it does not wait.
                        Some(_) if has_hung => {}
                        Some(check) => {
                            waiting.push(check);
                            break;
                        }
                        None => return,
                    },
                    () = sleep_until(due) => break,
                    () = self.cuda.finished() => self.refresh(),
                    Ok(()) = self.orders.changed() => self.refresh(),
                    () = sleep(LOG_INTERVAL), if reads_log => {
                        if self.read_log() && !has_hung {
                            break;
                        }
                    }
                }
            }
            while let Ok(check) = checks.try_recv() {
                waiting.push(check);
            }
        }
    }

    fn has_gpus(&self) -> bool {
        let offer = self.offer.borrow();
        offer.as_ref().is_some_and(|offer| !offer.gpus.is_empty())
    }

    /// Acts on the kernel's new faults. Returns whether there are any.
    fn read_log(&mut self) -> bool {
        let is_fault = |report: &Report| matches!(report.meaning(), Some((Culprit::Gpu, _)));
        let last = self.shared.reports().into_iter().rfind(is_fault);
        let is_new = last != self.last_fault;
        if is_new {
            self.last_fault = last;
            self.refresh();
        }
        is_new
    }

    /// Queries the driver once. Returns the pause before the next time, and whether the driver
    /// hung.
    async fn ask(&mut self) -> (Duration, bool) {
        let shared = Arc::clone(&self.shared);
        let mut resets = shared.resets.lock().await;
        for (address, time_ns) in resets.drain(..) {
            self.memory.note_reset(address, time_ns);
            store(&self.settings.memory_file, &self.memory);
        }
        self.shared.holdings.lock().released.clear();
        self.shared.holdings.lock().seen = Some(Instant::now());
        self.cuda.is_requested |= self.shared.job_failed.swap(false, Ordering::Relaxed);
        let helper = self.settings.helper.clone();
        let mut asked = Box::pin(helper.ask_within(NvmlRequest, ANSWER_MAX));
        let mut slow = Box::pin(sleep(SLOW));
        let mut is_slow = false;
        let result = loop {
            tokio::select! {
                result = &mut asked => break result,
                () = &mut slow, if !is_slow => {
                    is_slow = true;
                    self.fail(format!("the NVIDIA driver has not responded for {} s", SLOW.as_secs()));
                }
                Ok(()) = self.orders.changed() => self.refresh(),
                () = sleep(LOG_INTERVAL) => {
                    self.read_log();
                }
            }
        };
        let mut answer = match result {
            Ok(found) => found,
            Err(error @ HelperError::Deadline { .. }) => {
                self.fail(format!("the NVIDIA driver is hung: {error}"));
                return (HANG_INTERVAL, true);
            }
            // This says nothing about the driver. `health::processes` reports it.
            Err(HelperError::Start(error)) => {
                warn!(%error, "cannot start the process that queries the GPUs");
                return (FAULT_INTERVAL, false);
            }
            Err(error) => Answer::fault(format!("cannot query the NVIDIA driver: {error}")),
        };
        if let Some(names) = &mut self.allocated {
            super::allocated::restrict(&mut answer, names);
        }
        self.loads.send_replace(std::mem::take(&mut answer.loads));
        if !answer.fault.is_empty() {
            self.fail(answer.fault);
            return (FAULT_INTERVAL, false);
        }
        if !answer.gpus.is_empty() {
            // Before jobs get them.
            let missing = devices::make().await.into_iter().collect();
            self.settings.observed.set_conditions(DEVICES, missing);
        }
        self.held = self.shared.holdings.lock().cards();
        let is_joining = answer
            .gpus
            .iter()
            .any(|gpu| gpu.health.fabric == Fabric::Waiting);
        (self.answer, self.fault) = (Some(answer), String::new());
        // A GPU that is withheld must not make CUDA fail for the others. Links count only
        // afterwards, because they are down while CUDA waits for the fabric.
        let (offered, _) = self.evaluate(false);
        self.cuda.update(&helper, &offered.gpus).await;
        self.refresh();
        let offer = self.offer.borrow().clone().unwrap_or_default();
        let is_occupied = offer
            .withheld
            .iter()
            .any(|gpu| gpu.cause == Cause::Occupied);
        if offer.is_unusable() || is_occupied || is_joining {
            (FAULT_INTERVAL, false)
        } else {
            (INTERVAL, false)
        }
    }

    fn fail(&mut self, fault: String) {
        self.fault = fault;
        self.refresh();
    }

    /// Offers what follows from everything that is known now.
    fn refresh(&mut self) {
        let known = self.offer.borrow().clone();
        if known.is_none() && self.answer.is_none() && self.fault.is_empty() {
            return;
        }
        let (new, warnings) = self.evaluate(true);
        self.settings.observed.set_conditions(KERNEL, warnings);
        if known.as_ref() != Some(&new) {
            self.publish(&known.unwrap_or_default(), new);
        }
    }

    /// The next offer, and the warnings beside it.
    fn evaluate(&mut self, records_links: bool) -> (Offer, Vec<NodeCondition>) {
        let before = self.offer.borrow().clone().unwrap_or_default();
        let (remembered, mut reports) = (self.memory.clone(), self.shared.reports());
        reports.retain(|report| !self.memory.is_outdated(report));
        self.memory
            .obey(*self.orders.borrow(), &before, clock::boottime_ns());
        self.memory.note(&reports);
        let cuda_waits = self
            .cuda
            .waits_for_fabric()
            .unwrap_or(!before.fabric_fault.is_empty());
        let mut new = match &self.answer {
            Some(answer) => before.after(answer.clone()),
            None => before,
        };
        let evidence = Evidence {
            excluded: &self.settings.excluded,
            reports: &reports,
            resets: &self.memory.resets,
            old_until_ns: self.memory.old_until_ns,
            occupancies: self.answer.as_ref().map_or(&[], |it| &it.occupancies),
            held: &self.held,
            cuda_waits,
        };
        self.shared.holdings.lock().foreign_process = withholding::foreign_process(&new, &evidence);
        withholding::apply(&mut new, &evidence);
        self.memory.complete(&mut new);
        let of_cuda = self.cuda.fault().filter(|_| self.fault.is_empty());
        new.fault = of_cuda.unwrap_or_else(|| self.fault.clone());
        let answer = self.answer.as_ref().filter(|_| records_links);
        let readings = answer.map_or(&[][..], |answer| &answer.links);
        let degraded = self.memory.links.compare(&new, readings);
        if self.memory != remembered {
            store(&self.settings.memory_file, &self.memory);
        }
        let mut warnings = faults(&new, &reports, self.memory.retry_ns);
        warnings.extend(degraded);
        if self.answer.is_some() {
            warnings.extend(unknown_names(&new, &self.settings.excluded));
        }
        (new, warnings)
    }

    fn publish(&self, known: &Offer, new: Offer) {
        if new.fault.is_empty() {
            info!(count = new.gpus.len(), "GPUs");
            let last = LastAnswer {
                boot_id: self.settings.boot_id.clone(),
                offer: new.clone(),
            };
            store(&self.settings.offer_file, &last);
            let is_new = |gpu: &&WithheldGpu| !known.not_offered().any(|known| known == *gpu);
            for gpu in new.not_offered().filter(is_new) {
                warn!(
                    index = gpu.index,
                    uuid = gpu.uuid,
                    "a GPU is not offered: {}",
                    gpu.reason
                );
            }
        } else {
            error!(
                "{}: the node accepts no jobs until this is fixed",
                new.fault
            );
        }
        // First of all: a node that registers now must not look better than it is.
        let observed = &self.settings.observed;
        observed.set_conditions(CONDITION_SOURCE, new.conditions());
        self.offer.send_replace(Some(new));
    }
}

/// The latest fault of the switches, and of each GPU that is offered all the same.
fn faults(offer: &Offer, reports: &[Report], retry_ns: Option<u64>) -> Vec<NodeCondition> {
    let since = clock::boottime_ns().saturating_sub(FAULTS_REPORTED_NS);
    let since = since.max(retry_ns.unwrap_or(0));
    let latest = |title: String, is_own: &dyn Fn(&Report) -> bool| {
        let mut own = reports
            .iter()
            .rev()
            .filter(|it| it.time_ns >= since && is_own(it));
        own.find_map(|report| {
            let (Culprit::Gpu, meaning) = report.meaning()? else {
                return None;
            };
            let name = report.name();
            let message =
                format!("{title}: the kernel reported {name} within the last day: {meaning}");
            Some(warning("GpuFaults", message))
        })
    };
    let gpus = offer.gpus.iter();
    let gpus = gpus.filter_map(|gpu| latest(gpu.title(), &|it| it.address == gpu.address));
    gpus.chain(latest("the NVLink fabric".to_owned(), &|it| it.of_switch))
        .collect()
}

/// A mistyped name would exclude nothing.
fn unknown_names(offer: &Offer, excluded: &[GpuName]) -> Option<NodeCondition> {
    let name = excluded.iter().find(|name| {
        let mut gpus = offer.withheld.iter();
        !gpus.any(|gpu| {
            gpu.index
                .is_some_and(|index| name.matches(index, &gpu.uuid, &gpu.address))
        })
    })?;
    let message = format!(
        "exclude_gpus names {name}, but the host has no such GPU; correct agent.toml and restart the agent"
    );
    Some(warning("GpuExcluded", message))
}

/// What a file holds; the default if it is missing or damaged.
pub(crate) fn load<T: DeserializeOwned + Default>(file: &Path) -> T {
    let read = std::fs::read(file)
        .and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            warn!(file = %file.display(), %error, "cannot read what the node remembers of its hardware");
        }
        T::default()
    })
}

pub(crate) fn store(file: &Path, value: &impl Serialize) {
    if let Err(error) = replace_json(file, value) {
        warn!(file = %file.display(), %error, "cannot save the list of the node's hardware");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_restart_only_the_gpus_of_recorded_attempts_count_as_held() {
        let holdings = Holdings {
            recorded: [(AttemptKey::new("u", 1), vec![2, 1003])].into(),
            ..Holdings::default()
        };
        assert_eq!(holdings.cards(), [2, 3].into());
    }
}
