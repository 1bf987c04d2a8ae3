//! Asks CUDA whether programs can start, which NVML does not show.
//!
//! A helper calls `cuInit` at the agent's start, after a job with GPUs has failed, and for as long
//! as the call fails. GPUs before Hopper report their fabric in no other way, so a host with
//! several is also asked once a minute. One helper runs at a time, and a hung one proves nothing.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use trainyard_runtime::daemon::spawn;

use super::card::Kind;
use super::gpus::{Fabric, FoundGpu};
use crate::os::libcuda;
use crate::process::helper::{Failure, Helper, HelperError, Request};

const OUT_OF_MEMORY: i32 = 2;
const STUB_LIBRARY: i32 = 34;
/// A GPU in exclusive mode is in use.
const DEVICE_UNAVAILABLE: i32 = 46;
const SYSTEM_NOT_READY: i32 = 802;

const MINUTE: Duration = Duration::from_secs(60);
const MAX_PER_MINUTE: usize = 10;
/// How long a query of the driver waits for the result. A later result still counts.
const WAIT: Duration = Duration::from_secs(5);
/// When a helper is given up, and the pause after that: one that hangs in the kernel stays.
const DEADLINE: Duration = Duration::from_secs(1_800);

/// What is known of CUDA, and when to ask again.
#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The last result of `cuInit`.
    code: Option<i32>,
    /// A job has failed since the last helper started.
    pub(super) is_requested: bool,
    starts: VecDeque<Instant>,
    running: Option<JoinHandle<Option<i32>>>,
}

impl Probe {
    /// `None` until CUDA has responded.
    pub(super) fn waits_for_fabric(&self) -> Option<bool> {
        self.code.map(|code| code == SYSTEM_NOT_READY)
    }

    /// Why no program can use CUDA, unless the reason is the fabric or another program.
    pub(super) fn fault(&self) -> Option<String> {
        match self.code? {
            0 | OUT_OF_MEMORY | STUB_LIBRARY | DEVICE_UNAVAILABLE | SYSTEM_NOT_READY => None,
            code => Some(format!(
                "CUDA does not start (cuInit returns error {code}): reload the module nvidia_uvm, or reboot the host"
            )),
        }
    }

    /// Whether a helper starts now.
    fn take_turn(&mut self, polls_fabric: bool, now: Instant) -> bool {
        self.starts.retain(|start| now - *start < MINUTE);
        let is_wanted = self.is_requested
            || self.fault().is_some()
            || self.waits_for_fabric() != Some(false)
            || polls_fabric && self.starts.is_empty();
        let starts = is_wanted && self.running.is_none() && self.starts.len() < MAX_PER_MINUTE;
        if starts {
            self.is_requested = false;
            self.starts.push_back(now);
        }
        starts
    }

    /// Tries these GPUs if that is due.
    pub(super) async fn update(&mut self, helper: &Helper, gpus: &[FoundGpu]) {
        let uuids = gpus.iter().filter_map(|gpu| match &gpu.kind {
            Kind::Nvidia => Some(gpu.uuid.as_str()),
            Kind::Mig(instances) => Some(instances.first()?.uuid.as_str()),
            Kind::Amd(_) => None,
        });
        let (helper, request) = (helper.clone(), CudaRequest(Vec::from_iter(uuids).join(",")));
        let polls_fabric =
            gpus.len() > 1 && gpus.iter().all(|gpu| gpu.health.fabric == Fabric::Unknown);
        if request.0.is_empty() {
            (self.code, self.is_requested) = (Some(0), true);
        } else if self.take_turn(polls_fabric, Instant::now()) {
            self.running = Some(spawn::spawn(async move {
                let code = helper.ask_within(request, DEADLINE).await;
                if let Err(error @ HelperError::Deadline { .. }) = &code {
                    tracing::warn!(%error, "CUDA does not respond");
                    sleep(DEADLINE).await;
                }
                code.ok()
            }));
            let _ = timeout(WAIT, self.finished()).await;
        }
    }

    /// Waits for the running helper; for ever if there is none. May be cancelled.
    pub(super) async fn finished(&mut self) {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        self.code = running.await.ok().flatten().or(self.code);
        self.running = None;
    }
}

/// Calls `cuInit` with this `CUDA_VISIBLE_DEVICES`. A host without CUDA's library gives 0.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CudaRequest(String);

impl Request for CudaRequest {
    type Answer = i32;
    const KIND: &'static str = "cuda";

    fn what(&self) -> String {
        "initialising CUDA".to_owned()
    }

    #[allow(unsafe_code)] // CUDA reads its GPUs from the environment.
    fn perform(self) -> Result<i32, Failure> {
        // SAFETY: no other thread of the helper reads the environment.
        unsafe { std::env::set_var("CUDA_VISIBLE_DEVICES", self.0) };
        Ok(libcuda::initialise(libcuda::NAME).map_or(0, |(code, _)| code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_failures_cause_few_probes_and_the_last_is_not_forgotten() {
        let (mut probe, now) = (Probe::default(), Instant::now());
        assert!(probe.take_turn(false, now));
        probe.code = Some(DEVICE_UNAVAILABLE);
        assert!(probe.fault().is_none() && !probe.take_turn(false, now));
        let started = (0..1_000).filter(|_| {
            probe.is_requested = true;
            probe.take_turn(false, now)
        });
        assert_eq!(started.count(), MAX_PER_MINUTE - 1);
        assert!(probe.take_turn(false, now + MINUTE));
        assert!(!probe.take_turn(false, now + 3 * MINUTE));
    }
}
