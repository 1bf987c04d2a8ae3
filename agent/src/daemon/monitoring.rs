//! The agent's HTTP port: metrics of the host and its tasks, and whether the agent is alive and has
//! a session.
//!
//! The port is closed unless `agent.toml` has `[http]`. Responses are built from data that the
//! agent already has, and name no job.

use std::path::Path;
use std::sync::Arc;

use nix::sys::statvfs::statvfs;
use tokio::net::TcpListener;
use tokio::sync::watch;
use trainyard_proto::v1::{AttemptNodePhase, NodeConditionSeverity};
use trainyard_runtime::daemon::prometheus::Page;
use trainyard_runtime::daemon::web::{Answer, Certificate, Settings, serve_pages, write_process};

use super::error::DaemonError;
use crate::attempt::usage::Metrics;
use crate::config::HttpPort;
use crate::node::host::Host;
use crate::os::clock;
use crate::supervisor::spooled_bytes;

/// Phases of attempts, as they are counted.
const PHASES: [(&str, AttemptNodePhase); 4] = [
    ("preparing", AttemptNodePhase::Preparing),
    ("prepared", AttemptNodePhase::Prepared),
    ("running", AttemptNodePhase::Running),
    ("exited", AttemptNodePhase::Exited),
];

/// The socket, before anything is answered.
#[derive(Debug)]
pub struct Port {
    listener: TcpListener,
    certificate: Option<Arc<Certificate>>,
    settings: Settings,
}

impl Port {
    /// Listens where the configuration says.
    ///
    /// # Errors
    /// Something else listens there, or the certificate is of no use.
    pub async fn open(port: &HttpPort, tls_dir: &Path) -> Result<Self, DaemonError> {
        let bound = TcpListener::bind(port.listen).await;
        let listener = bound.map_err(|error| DaemonError::ListenHttp {
            address: port.listen,
            error,
        })?;
        // Without a certificate of the site's it is the node's own, which Prometheus knows by the
        // name node.trainyard.
        let certificate = port
            .settings
            .certificate(port.listen, tls_dir, Vec::new())
            .map_err(DaemonError::HttpCertificate)?;
        Ok(Self {
            listener,
            certificate,
            settings: port.settings.clone(),
        })
    }
}

/// Serves until the future is dropped. `lease`: when it ends, by the clock of the boot in
/// nanoseconds.
pub async fn serve(port: Port, host: Arc<Host>, metrics: Metrics, lease: watch::Receiver<u64>) {
    let settings = port.settings;
    serve_pages(port.listener, port.certificate, move |path, caller, headers| match path {
        "/healthz" => Answer::Well,
        "/readyz" if metrics.is_connected() => Answer::Well,
        "/readyz" => Answer::Ill("no scheduler has accepted a session\n"),
        "/metrics" if settings.admits(caller, headers) => {
            Answer::Metrics(page(&host, &metrics, *lease.borrow()))
        }
        "/metrics" => Answer::Closed(
            "metrics are available only from this host, or with http.metrics_token from agent.toml as a bearer token\n",
        ),
        _ => Answer::Unknown,
    })
    .await;
}

fn page(host: &Host, metrics: &Metrics, lease_ns: u64) -> String {
    let mut page = Page::default();
    // Labels: `version`.
    page.gauge("trainyard_agent_build_info", "Version of this agent.")
        .with(&[("version", env!("CARGO_PKG_VERSION"))], true);
    write_process(&mut page);
    page.gauge(
        "trainyard_agent_connected",
        "Whether a scheduler has accepted a session.",
    )
    .is(metrics.is_connected());
    let left_ns = lease_ns.saturating_sub(clock::boottime_ns());
    page.gauge(
        "trainyard_agent_lease_seconds",
        "Time that tasks may keep running without contact to a scheduler.",
    )
    .is(left_ns as f64 / 1e9);
    attempts(&mut page, host, metrics);
    health(&mut page, host);
    gpus(&mut page, host);
    disk(&mut page, host);
    host.traces.write(&mut page);
    page.into_text()
}

fn attempts(page: &mut Page, host: &Host, metrics: &Metrics) {
    let attempts = host.observed.attempts();
    let in_phase = |phase| {
        let phases = attempts
            .iter()
            .filter_map(|a| Some(a.status.as_ref()?.phase()));
        phases.filter(|found| *found == phase).count()
    };
    // Labels: `phase`. The phases are `preparing`, `prepared`, `running` and `exited`.
    let mut counted = page.gauge(
        "trainyard_agent_attempts",
        "Job attempts on this node, by phase.",
    );
    for (name, phase) in PHASES {
        counted.with(&[("phase", name)], in_phase(phase));
    }
    let (cpus, memory_bytes, processes) = metrics.sums();
    page.gauge(
        "trainyard_agent_tasks_processes",
        "Processes of the jobs on this node.",
    )
    .is(processes);
    page.gauge(
        "trainyard_agent_tasks_cpus",
        "CPUs recently used by the jobs on this node.",
    )
    .is(cpus);
    page.gauge(
        "trainyard_agent_tasks_memory_bytes",
        "Memory used by the jobs on this node.",
    )
    .is(memory_bytes);
}

fn health(page: &mut Page, host: &Host) {
    // Labels: `condition`, `severity`.
    let mut conditions = page.gauge(
        "trainyard_agent_condition",
        "Problems of this host. An error keeps new jobs off the node; a warning does not.",
    );
    let mut found: Vec<(String, &str)> = host
        .observed
        .conditions()
        .into_iter()
        .map(|condition| {
            let is_error = condition.severity() == NodeConditionSeverity::Error;
            (condition.name, if is_error { "error" } else { "warning" })
        })
        .collect();
    found.sort_unstable();
    // Each GPU that is not offered has one of its own.
    for same in found.chunk_by(|one, other| one == other) {
        if let Some((name, severity)) = same.first() {
            conditions.with(&[("condition", name), ("severity", severity)], same.len());
        }
    }
    page.gauge(
        "trainyard_agent_mounts",
        "Volumes that the agent has mounted.",
    )
    .is(host.mounted.mounts());
}

fn gpus(page: &mut Page, host: &Host) {
    let offer = host.driver.offer();
    let offered = offer.and_then(|offer| offer.borrow().clone());
    let Some(offered) = offered else {
        return;
    };
    let loads = host.driver.loads();
    let known: Vec<_> = offered
        .gpus
        .iter()
        .filter_map(|gpu| {
            let load = loads.iter().find(|load| load.uuid == gpu.uuid)?;
            Some((gpu.index.to_string(), gpu, load))
        })
        .collect();
    page.gauge(
        "trainyard_agent_gpus",
        "GPUs available to jobs on this node.",
    )
    .is(offered.gpus.len());
    page.gauge(
        "trainyard_agent_gpus_broken",
        "GPUs that are not available to jobs because they are faulty or in MIG mode without instances.",
    )
    .is(offered.broken());
    // Labels: `gpu`. While a job holds GPUs, the interval is `metrics_interval_s`.
    let mut busy = page.gauge(
        "trainyard_agent_gpu_busy_ratio",
        "Fraction of time that a GPU was busy, from 0 to 1. Like all GPU metrics, it is sampled every minute.",
    );
    for (index, _, load) in &known {
        busy.with(&[("gpu", index)], f64::from(load.busy_percent) / 100.0);
    }
    // Labels: `gpu`.
    let mut memory = page.gauge(
        "trainyard_agent_gpu_memory_used_bytes",
        "Used memory of a GPU.",
    );
    for (index, _, load) in &known {
        memory.with(&[("gpu", index)], load.memory_bytes);
    }
    // Labels: `gpu`.
    let mut memory = page.gauge("trainyard_agent_gpu_memory_bytes", "Total memory of a GPU.");
    for (index, gpu, _) in &known {
        memory.with(&[("gpu", index)], gpu.memory_bytes);
    }
    // Labels: `gpu`.
    let mut heat = page.gauge(
        "trainyard_agent_gpu_temperature_celsius",
        "Temperature of a GPU.",
    );
    for (index, _, load) in &known {
        if let Some(temperature) = load.temperature {
            heat.with(&[("gpu", index)], temperature);
        }
    }
}

fn disk(page: &mut Page, host: &Host) {
    let Ok(disk) = statvfs(&host.dirs.data) else {
        return;
    };
    let unit = disk.fragment_size();
    page.gauge(
        "trainyard_agent_disk_free_bytes",
        "Free disk space for the logs and working directories of jobs.",
    )
    .is(disk.blocks_available() * unit);
    page.gauge(
        "trainyard_agent_disk_size_bytes",
        "Size of the disk that holds the logs and working directories of jobs.",
    )
    .is(disk.blocks() * unit);
    page.gauge(
        "trainyard_agent_spool_bytes",
        "Size of the job logs that are kept on the node's disk.",
    )
    .is(spooled(&host.dirs.spools()));
}

/// Bytes of all spools. There is a directory for each attempt, with a few files.
fn spooled(spools: &Path) -> u64 {
    let spools = std::fs::read_dir(spools).into_iter().flatten().flatten();
    spools
        .filter_map(|spool| spooled_bytes(&spool.path()))
        .sum()
}
