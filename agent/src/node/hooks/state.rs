//! The current hook settings, and the failed epilogs and mounts that keep jobs off the node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::HookConfig;
use crate::layout::environment::Environment;

/// Pause before a failed epilog runs again.
pub(super) const RETRY: Duration = Duration::from_secs(30);

/// The settings in force, and what currently keeps jobs off the node.
#[derive(Debug, Default)]
pub struct Hooks {
    pub(super) config: watch::Sender<HookConfig>,
    pub(super) faults: Mutex<Faults>,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Messages, by mount point.
    pub(super) mounts: BTreeMap<PathBuf, String>,
    /// By the path of the record.
    pub(super) epilogs: BTreeMap<PathBuf, Pending>,
}

/// An attempt whose epilog has not succeeded yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) job: String,
    pub(super) variables: Environment,
    /// How the last run failed; `None`: the epilog has not run.
    pub(super) failure: Option<String>,
}

impl Hooks {
    /// With these settings.
    #[must_use]
    pub fn new(config: HookConfig) -> Hooks {
        Hooks {
            config: watch::Sender::new(config),
            faults: Mutex::default(),
        }
    }

    /// Replaces the settings, retries failed epilogs and checks the mounts. Returns the previous
    /// settings.
    pub fn reload(&self, config: HookConfig) -> HookConfig {
        self.config.send_replace(config)
    }

    pub(crate) fn config(&self) -> HookConfig {
        self.config.borrow().clone()
    }

    /// Whether this is a required mount that is reported as failing.
    pub(crate) fn has_failed(&self, mount: &Path) -> bool {
        self.faults.lock().mounts.contains_key(mount)
    }
}

impl Faults {
    pub(super) fn epilog_message(&self) -> Option<String> {
        let pending = self.epilogs.values().next()?;
        Some(format!(
            "the epilog of {} failed: {}; see the agent's log. It is retried every {} s and when the agent is reloaded, and the node \
             accepts jobs again once it succeeds",
            pending.job,
            pending.failure.as_deref().unwrap_or("it has not run"),
            RETRY.as_secs()
        ))
    }
}

/// The file that is locked while a hook of an attempt runs.
pub(super) fn lock_of(record: &Path) -> PathBuf {
    record.with_extension("lock")
}
