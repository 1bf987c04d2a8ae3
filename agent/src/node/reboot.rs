//! Carries out the leader's order to reboot the host, and reports the health checks after the boot.
//!
//! The command runs only in the boot that the order names, only while the node has no job, and at
//! most once for an order: the order is on disk before the command starts. There is no default
//! command, so an agent without `reboot_command` can never reboot its host.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use tokio::process::Command;
use tokio::sync::Mutex;
use tracing::{info, warn};
use trainyard_proto::v1::{NodeConditionSeverity, RebootHereRequest, RebootHereResponse};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::health::reboot::stuck_attempts;

use crate::config::Check;
use crate::layout::environment::on_one_line;
use crate::node::health::custom_checks;
use crate::node::hooks;
use crate::node::host::Host;
use crate::os::file::replace_line;

/// In the data directory: the last order that was carried out, and the stderr of its command.
const RECORD: &str = "reboot";
const OUTPUT: &str = "reboot.log";
/// Bytes of that output that are reported.
const OUTPUT_MAX: u64 = 300;

/// See the module.
#[derive(Debug)]
pub(crate) struct Reboots {
    host: Arc<Host>,
    checks: Vec<Check>,
    /// The order whose command failed, and how. The lock also makes calls take turns.
    failure: Arc<Mutex<Option<(u64, String)>>>,
}

impl Reboots {
    pub(crate) fn new(host: Arc<Host>, checks: Vec<Check>) -> Self {
        Self {
            host,
            checks,
            failure: Arc::default(),
        }
    }

    /// Starts the command if that is due, and returns the progress.
    pub(crate) async fn obey(&self, order: &RebootHereRequest) -> RebootHereResponse {
        if order.boot_id != self.host.boot_id {
            return self.health().await;
        }
        let failure = self.failure.lock().await;
        let problem = match &*failure {
            Some((id, problem)) if *id == order.id => problem.clone(),
            _ => self.start(order).err().unwrap_or_default(),
        };
        RebootHereResponse {
            problem,
            ..RebootHereResponse::default()
        }
    }

    fn start(&self, order: &RebootHereRequest) -> Result<(), String> {
        let (id, data) = (order.id, &self.host.dirs.data);
        let (record, line) = (data.join(RECORD), format!("{} {id}", order.boot_id));
        if fs::read_to_string(&record).is_ok_and(|done| done.trim_end() == line)
            || self.host.observed.uncleaned() > stuck_attempts(&self.host.observed.conditions())
        {
            return Ok(());
        }
        let command = self.host.hooks.config().reboot;
        let (program, arguments) = command
            .split_first()
            .ok_or("agent.toml no longer has a reboot_command")?;
        replace_line(&record, &line)
            .map_err(|error| format!("cannot write {}: {error}", record.display()))?;
        // A file, because the command may outlive the agent.
        let output = data.join(OUTPUT);
        let mut options = File::options();
        let stderr = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&output);
        info!(id, program, "rebooting the host on the schedulers' order");
        let mut child = Command::new(program)
            .args(arguments)
            .env("TRAINYARD_NODE", &self.host.node)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr.map_or_else(|_| Stdio::null(), Stdio::from))
            .process_group(0)
            .spawn()
            .map_err(|error| format!("cannot run the reboot_command {program}: {error}"))?;
        let (failure, program) = (Arc::clone(&self.failure), program.clone());
        spawn::spawn(async move {
            // The shutdown that the command starts may kill it with a signal, which is no failure.
            if let Some(code @ 1..=127) = child.wait().await.ok().and_then(|it| it.code()) {
                let said = first_words(&output);
                let problem =
                    format!("the reboot_command {program} exited with status {code}{said}");
                warn!("{problem}");
                *failure.lock().await = Some((id, problem));
            }
        });
        Ok(())
    }

    async fn health(&self) -> RebootHereResponse {
        let host = &self.host;
        let blocked = hooks::blocking_reason(host).await;
        // Before the conditions are read, so that no result is missed.
        let has_run = |check: &Check| host.observed.has_reported(&custom_checks::finder(check));
        let is_checked = self.checks.iter().all(has_run)
            && host.driver.offer().is_none_or(|it| it.borrow().is_some());
        let mut conditions = host.observed.conditions().into_iter();
        let error = conditions.find(|it| it.severity() == NodeConditionSeverity::Error);
        let error = error.map(|it| format!("{}: {}", it.name, it.message));
        RebootHereResponse {
            has_rebooted: true,
            problem: error.or(blocked).unwrap_or_default(),
            is_checked,
        }
    }
}

/// `: TEXT`, or nothing if the file is empty.
fn first_words(file: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(file).and_then(|it| it.take(OUTPUT_MAX).read_to_end(&mut bytes));
    match String::from_utf8_lossy(&bytes).trim() {
        "" => String::new(),
        text => format!(": {}", on_one_line(text)),
    }
}
