//! Polls the NVIDIA driver in the background, and saves its response for the next start of the agent.
//!
//! [`super::gpus`] interprets the response. A helper process queries the driver, because the driver can hang. In that case the node
//! reports the fault and accepts no jobs, running jobs continue, and the query is retried.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tracing::{error, info, warn};
use trainyard_proto::v1::NodeCondition;
use trainyard_shared::daemon::spawn;

use super::gpus::{Answer, FoundGpu, GpuLoad, LastAnswer, Offer};
use super::kernel_log::{Culprit, KERNEL_LOG, KernelLog, Report};
use super::{NvmlRequest, devices};
use crate::layout::environment::Environment;
use crate::node::condition::warning;
use crate::os::clock;
use crate::os::file::replace;
use crate::process::helper::{Helper, HelperError};
use crate::session::observed::ObservedState;

/// Whose findings these are, among the conditions of the node.
const CONDITION_SOURCE: &str = "gpus";
/// And whose are those of [`devices`], and of the kernel's log.
const DEVICES: &str = "gpu devices";
const KERNEL: &str = "gpu faults";
/// For how long a fault is told.
const FAULTS_REPORTED_NS: u64 = 24 * 3_600 * 1_000_000_000;
/// Longest that the driver may take; its helper is given up then.
const ANSWER_MAX: Duration = Duration::from_secs(600);
/// A driver that takes longer is no use to jobs either: the node says so, and goes on waiting.
const SLOW: Duration = Duration::from_secs(120);
/// Between two questions.
const INTERVAL: Duration = Duration::from_secs(60);
/// As long as the driver cannot be asked.
const FAULT_INTERVAL: Duration = Duration::from_secs(10);
/// After a helper that hung: one that hangs in the kernel stays, and they must not pile up.
const HANG_INTERVAL: Duration = Duration::from_secs(1800);
/// Longest that the end of an attempt waits for the driver.
const CHECK_MAX: Duration = Duration::from_secs(10);
/// Attempts that wait for an answer; more do not wait.
const CHECKS: usize = 64;

/// The GPUs of the node as they are now. The default is for a node whose administrator says how many there are.
#[derive(Debug, Clone, Default)]
pub struct Driver(Option<Asked>);

#[derive(Debug, Clone)]
struct Asked {
    offer: watch::Receiver<Option<Offer>>,
    loads: watch::Receiver<Vec<GpuLoad>>,
    log: Arc<Mutex<KernelLog>>,
    checks: mpsc::Sender<oneshot::Sender<()>>,
}

impl Driver {
    /// Begins to ask, beside what the caller does.
    #[must_use]
    pub fn start(helper: &Helper, file: PathBuf, boot_id: &str, observed: ObservedState) -> Self {
        let known = match std::fs::read(&file) {
            Ok(text) => LastAnswer::recall(&text, boot_id),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                warn!(file = %file.display(), %error, "cannot read the saved list of GPUs");
                None
            }
        };
        let silent = Answer::fault("the NVIDIA driver has not responded since the host was booted");
        let first = known.clone();
        let first = first.unwrap_or_else(|| Offer::default().after(silent));
        observed.set_conditions(CONDITION_SOURCE, first.conditions());
        let (offer, receiver) = watch::channel(known);
        let (loads, loads_receiver) = watch::channel(Vec::new());
        let (checks, waiting) = mpsc::channel(CHECKS);
        let log = Arc::new(Mutex::new(KernelLog::open(Path::new(KERNEL_LOG))));
        let asking = DriverPoller {
            helper: helper.clone(),
            offer,
            loads,
            log: Arc::clone(&log),
            observed,
            file,
            boot_id: boot_id.to_owned(),
        };
        spawn::spawn(asking.run(waiting));
        Self(Some(Asked {
            offer: receiver,
            loads: loads_receiver,
            log,
            checks,
        }))
    }

    /// What the node offers, `None` until something is known; or nothing, where the administrator says how many GPUs there are.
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

    /// Asks the driver anew and waits for what it says: a GPU that has just failed a job must not get the next one.
    pub async fn check(&self) {
        let Some(asked) = &self.0 else {
            return;
        };
        let (sender, answered) = oneshot::channel();
        if asked.checks.try_send(sender).is_ok() {
            // A driver that hangs is told by the node itself.
            let _ = tokio::time::timeout(CHECK_MAX, answered).await;
        }
    }

    /// What the kernel has reported of these GPUs since then, each with its index.
    #[must_use]
    pub fn reports(&self, gpus: &[u32], since_ns: u64) -> Vec<(u32, Report)> {
        let Some(asked) = self.0.as_ref().filter(|_| !gpus.is_empty()) else {
            return Vec::new();
        };
        let offer = asked.offer.borrow().clone().unwrap_or_default();
        let mut log = asked.log.lock().unwrap_or_else(PoisonError::into_inner);
        let reports = log.reports().iter();
        let since = reports.filter(|report| report.time_ns >= since_ns);
        since
            .filter_map(|report| Some((offer.at(&report.address)?, report.clone())))
            .filter(|(index, _)| gpus.contains(index))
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

/// Asks, until nobody listens any more.
struct DriverPoller {
    helper: Helper,
    offer: watch::Sender<Option<Offer>>,
    loads: watch::Sender<Vec<GpuLoad>>,
    log: Arc<Mutex<KernelLog>>,
    observed: ObservedState,
    file: PathBuf,
    boot_id: String,
}

impl DriverPoller {
    async fn run(self, mut checks: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut waiting: Vec<oneshot::Sender<()>> = Vec::new();
        loop {
            let pause = self.ask().await;
            // Whoever waits for an answer looks at the offer that is there now.
            waiting.clear();
            let check = tokio::time::timeout(pause, checks.recv()).await;
            match check {
                Ok(Some(check)) => waiting.push(check),
                Ok(None) => return,
                Err(_) => {}
            }
            while let Ok(check) = checks.try_recv() {
                waiting.push(check);
            }
        }
    }

    /// Asks once. Returns the pause before the next time.
    async fn ask(&self) -> Duration {
        let asked = self.helper.ask_within(NvmlRequest, ANSWER_MAX);
        tokio::pin!(asked);
        let answer = tokio::select! {
            answer = &mut asked => answer,
            () = tokio::time::sleep(SLOW) => {
                let slow = format!("the NVIDIA driver has not responded for {} s", SLOW.as_secs());
                self.take(Answer::fault(slow));
                asked.await
            }
        };
        match answer {
            Ok(mut answer) => {
                self.loads.send_replace(std::mem::take(&mut answer.loads));
                if !answer.gpus.is_empty() {
                    // Before jobs get them.
                    let missing = devices::make().await;
                    self.observed
                        .set_conditions(DEVICES, missing.into_iter().collect());
                }
                self.take(answer);
                self.observed.set_conditions(KERNEL, self.faults());
                let offer = self.offer.borrow();
                let works = offer.as_ref().is_some_and(|offer| offer.fault.is_empty());
                if works { INTERVAL } else { FAULT_INTERVAL }
            }
            Err(error @ HelperError::Deadline { .. }) => {
                self.take(Answer::fault(format!("the NVIDIA driver is hung: {error}")));
                HANG_INTERVAL
            }
            Err(error) => {
                self.take(Answer::fault(format!(
                    "cannot query the NVIDIA driver: {error}"
                )));
                FAULT_INTERVAL
            }
        }
    }

    /// The latest fault of each GPU that is offered all the same.
    fn faults(&self) -> Vec<NodeCondition> {
        let offer = self.offer.borrow().clone().unwrap_or_default();
        if offer.gpus.is_empty() {
            return Vec::new();
        }
        let since = clock::boottime_ns().saturating_sub(FAULTS_REPORTED_NS);
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let reports = log.reports();
        let fault = |gpu: &FoundGpu| {
            let own = reports.iter().rev().filter(|r| r.address == gpu.address);
            let mut own = own.take_while(|report| report.time_ns >= since);
            let (xid, meaning) = own.find_map(|report| match report.meaning()? {
                (Culprit::Gpu, meaning) => Some((report.xid, meaning)),
                (Culprit::Program, _) => None,
            })?;
            let of = gpu.title();
            let message =
                format!("{of}: the kernel reported Xid {xid} within the last day: {meaning}");
            Some(warning("GpuFaults", message))
        };
        offer.gpus.iter().filter_map(fault).collect()
    }

    /// Offers what follows from an answer, if that is anything new.
    fn take(&self, answer: Answer) {
        let known = self.offer.borrow().clone();
        let new = known.clone().unwrap_or_default().after(answer);
        if known.as_ref() == Some(&new) {
            return;
        }
        if new.fault.is_empty() {
            info!(count = new.gpus.len(), "GPUs");
            store(&self.file, &self.boot_id, &new);
        } else {
            error!(
                "{}: the node accepts no jobs until this is fixed",
                new.fault
            );
        }
        for gpu in &new.withheld {
            if !known
                .as_ref()
                .is_some_and(|known| known.withheld.contains(gpu))
            {
                warn!(
                    index = gpu.index,
                    uuid = gpu.uuid,
                    "a GPU is not offered: {}",
                    gpu.reason
                );
            }
        }
        // First of all: a node that registers now must not look better than it is.
        self.observed
            .set_conditions(CONDITION_SOURCE, new.conditions());
        self.offer.send_replace(Some(new));
    }
}

fn store(file: &Path, boot_id: &str, offer: &Offer) {
    let last = LastAnswer {
        boot_id: boot_id.to_owned(),
        offer: offer.clone(),
    };
    let stored = serde_json::to_vec(&last)
        .map_err(io::Error::other)
        .and_then(|text| replace(file, &text));
    if let Err(error) = stored {
        warn!(file = %file.display(), %error, "cannot save the list of GPUs; the agent will wait for the driver at its next start");
    }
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
