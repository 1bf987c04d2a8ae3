//! One namespace host with its daemon.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use super::binaries::{Binary, binary, older_binary};
use crate::error::{Result, RigError};
use crate::hosts::Host;
use crate::process::{Daemon, wait_until};

pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// One host with its daemon.
pub struct Member {
    /// The daemon; it goes first when both are dropped.
    pub daemon: Daemon,
    /// Where it runs: to cut its network, or to look around on it.
    pub host: Host,
    ready_line: &'static str,
    older: Rc<Cell<bool>>,
}

impl Member {
    pub(super) fn new(host: Host, program: Binary, config: PathBuf, log: &Path) -> Result<Self> {
        let path = binary(program)?;
        let entrance = host.entrance();
        let older = Rc::new(Cell::new(false));
        let runs_older = Rc::clone(&older);
        let spec = move || {
            let mut command = match (runs_older.get(), older_binary(program)) {
                (true, Some(path)) => entrance.command(path),
                (_, _) => entrance.command(&path),
            };
            if runs_older.get() {
                let (level, _) = trainyard_builders::releases::last();
                command.env("TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL", level.to_string());
            }
            command.arg("run").arg("--config").arg(&config);
            command
        };
        Ok(Self {
            daemon: Daemon::new(host.name(), log, spec),
            host,
            ready_line: ready_line(program),
            older,
        })
    }

    /// Whether the daemon is of the last release from its next start on: the real one in
    /// `TRAINYARD_OLDER_BIN_DIR`, else today's scheduler that knows no later feature level.
    pub fn run_older(&self, older: bool) {
        self.older.set(older);
    }

    /// Ends every process of the host at once: the daemon, its shims, their tasks. Start the daemon
    /// again for a reboot.
    pub fn kill_all(&mut self) -> Result<()> {
        self.host.kill_processes()?;
        self.daemon.wait(READY_TIMEOUT).map(drop)
    }

    /// Waits until the daemon, if it runs, has said that it is ready since its last start.
    pub fn wait_ready(&mut self) -> Result<()> {
        self.wait_log(self.ready_line, READY_TIMEOUT)
    }

    /// Waits until the daemon, if it runs, has logged this text since its last start.
    pub fn wait_log(&mut self, text: &str, timeout: Duration) -> Result<()> {
        let daemon = &mut self.daemon;
        if daemon.pid().is_none() {
            return Ok(());
        }
        let waited = wait_until(&format!("it logs '{text}'"), timeout, || {
            daemon.check_alive()?;
            Ok(daemon.log_since_start()?.contains(text).then_some(()))
        });
        waited.map_err(|error| {
            RigError::new(format!("{}: {error}\n{}", daemon.name(), daemon.log_tail()))
        })
    }
}

/// What a daemon logs once it serves.
pub(super) fn ready_line(program: Binary) -> &'static str {
    match program {
        Binary::Agent => "trainyard-agent ready",
        Binary::Scheduler | Binary::Command | Binary::Slurm => "trainyard-scheduler ready",
    }
}
