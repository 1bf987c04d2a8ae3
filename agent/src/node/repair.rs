//! Tells the leader which faults a GPU reset or a reboot would remove, and carries out its order to
//! reset GPUs.
//!
//! A reset runs only while the node has no job, and only on GPUs that the agent itself withholds
//! until a reset. An order that is repeated after a restart of the agent is therefore harmless.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::process::Command;
use tokio::sync::Mutex;
use tracing::{info, warn};
use trainyard_proto::v1::{RepairHereRequest, RepairHereResponse, RepairableFault};
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::health::reboot::stuck_attempts;
use trainyard_shared::text::escape;

use crate::layout::environment::on_one_line;
use crate::node::host::Host;
use crate::node::inventory::remedy;

/// Used if `gpu_reset_command` is not set.
const DEFAULT_COMMAND: [&str; 4] = ["/bin/sh", "-c", include_str!("reset-gpus.sh"), "sh"];
/// Every CUDA program has this device open.
const CUDA_DEVICE: &str = "/dev/nvidia-uvm";
const DEADLINE: Duration = Duration::from_secs(300);
/// Exists in the data directory while the command runs.
const MARKER: &str = "gpu-reset";
/// Bytes of each of the command's streams that are reported.
const OUTPUT_MAX: usize = 200;

/// The last order to reset GPUs.
#[derive(Debug, Default)]
struct Reset {
    id: u64,
    /// `None` while it runs.
    result: Option<Result<(), String>>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Repairs {
    host: Arc<Host>,
    last: Arc<Mutex<Reset>>,
}

impl Repairs {
    pub(crate) fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            last: Arc::default(),
        }
    }

    /// Starts the reset if that is due, and returns the progress. Returns `None` until the driver
    /// has responded.
    pub(crate) async fn obey(&self, order: RepairHereRequest) -> Option<RepairHereResponse> {
        let (id, mut last) = (order.reset_id, self.last.lock().await);
        let stuck =
            (stuck_attempts(&self.host.observed.conditions()) > 0).then(|| RepairableFault {
                gpu: String::new(),
                description: "killed processes do not exit".to_owned(),
                needs_reboot: true,
            });
        let Some(offer) = self.host.driver.offer() else {
            return Some(RepairHereResponse {
                faults: Vec::from_iter(stuck),
                ..RepairHereResponse::default()
            });
        };
        let offer = offer.borrow().clone()?;
        let mut foreign = self.host.driver.foreign_process();
        // The driver's last list of processes is out of date, or was lost in a restart.
        if !offer.fault.is_empty() {
            foreign = foreign.filter(|pid| Path::new(&format!("/proc/{pid}")).exists());
            if foreign.is_none() && is_idle(&self.host) {
                foreign = tokio::task::spawn_blocking(|| user_of(Path::new(CUDA_DEVICE)))
                    .await
                    .ok()?;
            }
        }
        if id != 0 && id != last.id && is_idle(&self.host) {
            *last = Reset { id, result: None };
            let (host, last) = (Arc::clone(&self.host), Arc::clone(&self.last));
            spawn::spawn(async move {
                let result = host
                    .driver
                    .reset(&order.gpus, |gpus| run(&host, gpus))
                    .await;
                let result = result.inspect_err(|problem| warn!("{problem}"));
                let mut last = last.lock().await;
                if last.id == id {
                    last.result = Some(result);
                }
            });
        }
        let result = last.result.clone().filter(|_| last.id == id);
        Some(RepairHereResponse {
            faults: remedy::faults(&offer).into_iter().chain(stuck).collect(),
            reset_finished: result.is_some(),
            problem: result.and_then(Result::err).unwrap_or_default(),
            foreign_process: foreign.map(describe).unwrap_or_default(),
        })
    }
}

fn is_idle(host: &Host) -> bool {
    host.observed.uncleaned() == 0
}

/// The ID of a process that has this file open.
fn user_of(file: &Path) -> Option<u32> {
    let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    list(Path::new("/proc")).find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let mut open = list(&process.path().join("fd"));
        open.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == file))
            .then_some(pid)
    })
}

fn describe(pid: u32) -> String {
    match trainyard_runtime::proc::text(format_args!("{pid}/comm")) {
        Ok(name) => format!("{}, PID {pid}", escape::line(name.trim())),
        Err(_) => format!("PID {pid}"),
    }
}

/// Runs the reset command for these UUIDs, which are separated by commas.
async fn run(host: &Host, gpus: String) -> Result<(), String> {
    // The command of an agent that was killed may still be running.
    let marker = host.dirs.data.join(MARKER);
    if let Ok(started) = fs::metadata(&marker).and_then(|status| status.modified()) {
        tokio::time::sleep(DEADLINE.saturating_sub(started.elapsed().unwrap_or_default())).await;
    }
    // A slow driver may have delayed the reset until the leader gave up.
    if !is_idle(host) {
        return Err("a job started before the reset".to_owned());
    }
    let mut words = host.hooks.config().gpu_reset;
    let name = words
        .first()
        .map_or("nvidia-smi", String::as_str)
        .to_owned();
    if words.is_empty() {
        words.extend(DEFAULT_COMMAND.map(str::to_owned));
    }
    info!(
        gpus,
        program = name,
        "resetting GPUs on the schedulers' order"
    );
    let mut command = Command::new(words.remove(0));
    command
        .args(words)
        .arg(gpus)
        .env("TRAINYARD_NODE", &host.node);
    // A full disk must not prevent the reset.
    let _ = fs::write(&marker, "");
    let finished = program::run(&mut command, DEADLINE, Keep::First(OUTPUT_MAX)).await;
    let _ = fs::remove_file(marker);
    let finished = finished.map_err(|error| format!("{name} cannot be run: {error}"))?;
    let output = format!("{} {}", finished.stderr.trim(), finished.stdout.trim());
    match (finished.status, output.trim()) {
        (Some(status), _) if status.success() => Ok(()),
        (Some(status), "") => Err(format!("{name} failed ({status})")),
        (Some(status), text) => Err(format!("{name} failed ({status}): {}", on_one_line(text))),
        (None, _) => Err(format!(
            "{name} did not finish within {} s",
            DEADLINE.as_secs()
        )),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_process_with_the_device_open_is_found() {
        let device = tempfile::NamedTempFile::new().unwrap();
        let path = device.path().canonicalize().unwrap();
        assert!(super::user_of(&path).is_some());
        assert_eq!(super::user_of(&path.with_extension("other")), None);
    }
}
