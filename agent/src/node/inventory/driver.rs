//! The handle by which the rest of the agent learns about the node's GPUs. [`super::poller`]
//! queries the driver in the background.
//!
//! Condition `GpuFabricNotReady` (error): The NVLink fabric is not ready, so no CUDA program can
//! start. Fix: Install and start the [fabric
//! manager](docs/admin/gpu-host.md#2-start-the-fabric-manager).
//!
//! Condition `GpuDriverFails` (error): The NVIDIA driver is not installed, is not loaded, does not
//! match its library, hangs, has no working GPU, or cannot start CUDA. Fix: See
//! [GPUs](docs/admin/gpus.md#gpu-and-driver-failures).
//!
//! Condition `GpuPersistenceOff` (warning): A GPU without a display is not in persistence mode.
//! Fix: [Turn it on](docs/admin/gpu-host.md#3-turn-on-persistence-mode).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use trainyard_proto::v1::HardwareOrders;
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::gpu_sharing::card_of;

use super::gpus::{Cause, GpuLoad, Offer};
use super::kernel_log::Report;
pub use super::poller::Settings;
use super::poller::{Poller, Shared};
use super::remedy;
use crate::layout::AttemptKey;
use crate::layout::environment::Environment;
use crate::os::{clock, processes};

/// Longest that the end of an attempt waits for the driver.
const CHECK_MAX: Duration = Duration::from_secs(10);
/// Before an attempt starts, the driver is queried if the GPUs were last seen this long ago. The
/// attempt waits at most this long.
const FRESH: Duration = Duration::from_secs(5);
const START_MAX: Duration = Duration::from_secs(2);
/// Attempts that wait for an answer; more do not wait.
const CHECKS: usize = 64;

/// The GPUs of the node as they are now. The default is for a node whose administrator says how
/// many there are.
#[derive(Debug, Clone, Default)]
pub struct Driver(Option<Asked>, watch::Sender<HardwareOrders>);

#[derive(Debug, Clone)]
struct Asked {
    offer: watch::Receiver<Option<Offer>>,
    loads: watch::Receiver<Vec<GpuLoad>>,
    shared: Arc<Shared>,
    checks: mpsc::Sender<oneshot::Sender<()>>,
}

/// Marks GPUs as held by an attempt, whose processes are not foreign, until it is dropped.
#[derive(Debug)]
pub struct Holding(Arc<Shared>, Vec<u32>);

impl Drop for Holding {
    fn drop(&mut self) {
        let mut holdings = self.0.holdings.lock();
        for card in &self.1 {
            if let Some(place) = holdings.now.iter().position(|held| held == card) {
                holdings.now.swap_remove(place);
            }
            holdings.released.insert(*card);
            holdings.seen = Some(tokio::time::Instant::now());
        }
    }
}

fn cards(gpus: &[u32]) -> Vec<u32> {
    gpus.iter().copied().map(card_of).collect()
}

impl Driver {
    /// Starts to query the driver in the background.
    #[must_use]
    pub fn start(settings: Settings) -> Self {
        let orders = watch::Sender::default();
        let poller = Poller::new(settings, orders.subscribe());
        let (checks, waiting) = mpsc::channel(CHECKS);
        let asked = Asked {
            offer: poller.offer.subscribe(),
            loads: poller.loads.subscribe(),
            shared: Arc::clone(&poller.shared),
            checks,
        };
        spawn::spawn(poller.run(waiting));
        Self(Some(asked), orders)
    }

    /// Passes on the operators' orders about the node's hardware.
    pub fn tell(&self, orders: HardwareOrders) {
        self.1
            .send_if_modified(|known| std::mem::replace(known, orders) != orders);
    }

    /// Those orders.
    #[must_use]
    pub fn orders(&self) -> watch::Receiver<HardwareOrders> {
        self.1.subscribe()
    }

    /// To be kept for as long as an attempt may have processes on these GPUs.
    #[must_use]
    pub fn hold(&self, attempt: &AttemptKey, gpus: &[u32]) -> Option<Holding> {
        let (shared, cards) = (&self.0.as_ref()?.shared, cards(gpus));
        let mut holdings = shared.holdings.lock();
        holdings.recorded.remove(attempt);
        holdings.now.extend(&cards);
        Some(Holding(Arc::clone(shared), cards))
    }

    /// Looks for foreign processes before an attempt holds these GPUs. Jobs in quick succession do
    /// not wait for a query.
    pub async fn check_before_start(&self, gpus: &[u32]) {
        let seen = self
            .0
            .as_ref()
            .and_then(|it| it.shared.holdings.lock().seen);
        if !gpus.is_empty() && seen.is_some_and(|at| at.elapsed() > FRESH) {
            let _ = tokio::time::timeout(START_MAX, self.check()).await;
        }
    }

    /// The index of the first of these GPUs that a foreign process fills, and the reason.
    #[must_use]
    pub fn occupied(&self, gpus: &[u32]) -> Option<(u32, String)> {
        let (offer, cards) = (self.0.as_ref()?.offer.borrow(), cards(gpus));
        let withheld = offer.as_ref()?.withheld.iter();
        let mut occupied = withheld.filter(|it| it.cause == Cause::Occupied);
        occupied.find_map(|it| Some((it.index.filter(|it| cards.contains(it))?, it.reason.clone())))
    }

    /// A sentence about the first of these GPUs on which no job can continue.
    #[must_use]
    pub fn failure(&self, gpus: &[u32]) -> Option<String> {
        let offer = self.0.as_ref()?.offer.borrow();
        let failed = offer.as_ref()?.failed(&cards(gpus))?;
        Some(format!("A GPU of the job failed: {failed}."))
    }

    /// Waits until [`Self::failure`] has something to say.
    pub async fn until_failure(&self, gpus: &[u32]) {
        if let Some(mut offer) = self.offer() {
            while self.failure(gpus).is_none() {
                if offer.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        } else {
            std::future::pending().await
        }
    }

    /// A sentence about a fault of these GPUs, their fabric or their driver that explains why a
    /// program failed.
    ///
    /// Memory without a living process is no proof: the driver may still be freeing the job's own.
    #[must_use]
    pub fn explanation(&self, gpus: &[u32]) -> Option<String> {
        let foreign = self.foreign_process().map(u32::cast_signed);
        if let Some((index, reason)) = self.occupied(gpus)
            && foreign
                .and_then(processes::get)
                .is_some_and(|it| !it.has_exited())
        {
            return Some(format!("GPU {index} of the job was not free: {reason}."));
        }
        let offer = self.0.as_ref()?.offer.borrow();
        let (offer, cards) = (offer.as_ref()?, cards(gpus));
        let failing = || {
            let mut failing = offer
                .withheld
                .iter()
                .filter(|it| it.cause == Cause::Failing);
            failing.find(|it| it.index.is_some_and(|index| cards.contains(&index)))
        };
        match offer.failed(&cards).or_else(failing) {
            Some(gpu) => Some(format!("A GPU of the job failed: {gpu}.")),
            None if cards.is_empty() => None,
            None => offer
                .common_fault()
                .map(|fault| format!("The node cannot use its GPUs: {fault}.")),
        }
    }

    /// Why the node accepts no jobs, whichever GPUs they have.
    #[must_use]
    pub fn common_fault(&self) -> Option<String> {
        self.0
            .as_ref()?
            .offer
            .borrow()
            .as_ref()?
            .common_fault()
            .cloned()
    }

    /// As [`Self::check`], after a job has failed: CUDA is tried too.
    pub async fn check_after_failure(&self) {
        if let Some(asked) = &self.0 {
            asked.shared.job_failed.store(true, Ordering::Relaxed);
        }
        self.check().await;
    }

    /// What the node offers, `None` until something is known; or nothing, where the administrator
    /// says how many GPUs there are.
    #[must_use]
    pub fn offer(&self) -> Option<watch::Receiver<Option<Offer>>> {
        self.0.as_ref().map(|asked| asked.offer.clone())
    }

    /// How busy the GPUs were when the driver was asked last.
    #[must_use]
    pub fn loads(&self) -> Vec<GpuLoad> {
        let asked = self.0.as_ref();
        asked.map_or_else(Vec::new, |asked| asked.loads.borrow().clone())
    }

    /// Queries the driver and waits for the result, so that a GPU that has just failed a job does
    /// not get the next one.
    pub async fn check(&self) {
        let Some(asked) = &self.0 else {
            return;
        };
        let (sender, answered) = oneshot::channel();
        if asked.checks.try_send(sender).is_ok() {
            // The poller reports a hung driver.
            let _ = tokio::time::timeout(CHECK_MAX, answered).await;
        }
    }

    /// The ID of a process that belonged to no job and computed on a GPU when the driver last
    /// responded.
    #[must_use]
    pub fn foreign_process(&self) -> Option<u32> {
        self.0.as_ref()?.shared.holdings.lock().foreign_process
    }

    /// Runs `command` for those of these GPUs that wait for a reset, and then queries the driver.
    /// It gets their UUIDs with commas.
    pub(crate) async fn reset<F: Future<Output = Result<(), String>>>(
        &self,
        wanted: &[String],
        command: impl FnOnce(String) -> F,
    ) -> Result<(), String> {
        let Some(asked) = &self.0 else { return Ok(()) };
        let mut resets = asked.shared.resets.lock().await;
        let offer = asked.offer.borrow().clone().unwrap_or_default();
        let (uuids, addresses): (Vec<String>, Vec<String>) = remedy::resettable(&offer)
            .filter(|gpu| wanted.contains(&gpu.uuid))
            .map(|gpu| (gpu.uuid.clone(), gpu.address.clone()))
            .unzip();
        if !uuids.is_empty() {
            command(uuids.join(",")).await?;
        }
        resets.extend(
            addresses
                .into_iter()
                .map(|address| (address, clock::boottime_ns())),
        );
        drop(resets);
        // Without a time limit, so that a slow driver is not taken for a reset that did not help.
        let (sender, answered) = oneshot::channel();
        let _ = asked.checks.send(sender).await;
        let _ = answered.await;
        Ok(())
    }

    /// What the kernel has reported of these GPUs since then, each with its index.
    #[must_use]
    pub fn reports(&self, gpus: &[u32], since_ns: u64) -> Vec<(u32, Report)> {
        let Some(asked) = self.0.as_ref().filter(|_| !gpus.is_empty()) else {
            return Vec::new();
        };
        let offer = asked.offer.borrow().clone().unwrap_or_default();
        let cards = cards(gpus);
        let own = |report: &Report| {
            if report.of_switch {
                cards.first().copied()
            } else {
                offer.at(&report.address).filter(|it| cards.contains(it))
            }
        };
        let reports = asked.shared.reports().into_iter();
        let since = reports.filter(|report| report.time_ns >= since_ns);
        since
            .filter_map(|report| Some((own(&report)?, report)))
            .collect()
    }

    /// Names the GPUs of a task by UUID where the driver counts them in another way than the node.
    pub fn name_devices(&self, environment: &mut Environment) {
        let offer = self.0.as_ref().map(|asked| asked.offer.borrow());
        let names = offer.and_then(|offer| offer.as_ref()?.names());
        if let (Some(names), Some(devices)) = (names, environment.get_mut("CUDA_VISIBLE_DEVICES")) {
            *devices = by_uuid(devices, &names);
        }
    }
}

/// A list that has anything else in it is the user's, and stays.
fn by_uuid(devices: &str, names: &BTreeMap<u32, String>) -> String {
    let uuids: Option<Vec<&str>> = devices
        .split(',')
        .map(|index| Some(names.get(&index.trim().parse().ok()?)?.as_str()))
        .collect();
    uuids.map_or_else(|| devices.to_owned(), |uuids| uuids.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_named_where_all_are_known() {
        let names = [(0, "GPU-a".to_owned()), (3, "GPU-d".to_owned())].into();
        assert_eq!(by_uuid("3,0", &names), "GPU-d,GPU-a");
        assert_eq!(by_uuid("", &names), "");
        assert_eq!(by_uuid("0,1", &names), "0,1");
        assert_eq!(by_uuid("GPU-x", &names), "GPU-x");
        assert_eq!(by_uuid("-1", &names), "-1");
    }
}
