//! Reports when the disk of the data directory is slow.
//!
//! The check has its own thread, because a slow disk also blocks the agent's main loop.
//!
//! Condition `DiskSlow` (warning): Within the last 30 seconds, the disk of `data_dir` took more
//! than 3 seconds to create a file. Fix: Check the disk's health, and what else is writing to it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::INTERVAL;
use super::space::Space;
use crate::node::host::Host;
use crate::observed::condition::warning;

/// A disk that needs this long to create a file is slow.
const SLOW: Duration = Duration::from_secs(3);
/// How long it is reported after the last such check.
const REPORTED: Duration = Duration::from_secs(30);

/// Checks the disk for as long as the host is in use.
pub(super) fn start(host: &Arc<Host>) {
    let host = Arc::downgrade(host);
    let thread = std::thread::Builder::new().name("disk speed".to_owned());
    if let Err(error) = thread.spawn(move || watch(&host)) {
        tracing::warn!(%error, "cannot start the disk speed check");
    }
}

fn watch(host: &Weak<Host>) -> Option<()> {
    let mut slow_at = None;
    loop {
        std::thread::sleep(INTERVAL);
        let (host, started) = (host.upgrade()?, Instant::now());
        Space::worst(&host.dirs, true);
        if started.elapsed() >= SLOW {
            slow_at = Some(Instant::now());
        }
        let message = format!(
            "the disk of {} took more than {} s to create a file, which delays jobs and their logs: check the disk's health and which \
             other processes write to it",
            host.dirs.data.display(),
            SLOW.as_secs()
        );
        let is_slow = slow_at.is_some_and(|time| time.elapsed() < REPORTED);
        let slow = is_slow.then(|| warning("DiskSlow", message));
        (host.observed).set_conditions("disk speed", slow.into_iter().collect());
    }
}
