//! Reports a disk of the data directory that is slow.
//!
//! It has a thread of its own, because a slow disk also holds up the agent's main loop.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::{INTERVAL, Space};
use crate::condition::warning;
use crate::host::Host;

/// A disk that needs this long to create a file is slow.
const SLOW: Duration = Duration::from_secs(3);
/// How long it is reported after the last such check.
const REPORTED: Duration = Duration::from_secs(30);

/// Checks the disk for as long as the host is in use.
pub(super) fn start(host: &Arc<Host>) {
    let host = Arc::downgrade(host);
    let thread = std::thread::Builder::new().name("disk speed".to_owned());
    if let Err(error) = thread.spawn(move || watch(&host)) {
        tracing::warn!(%error, "the speed of the disk is not checked");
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
            "the disk of {} took more than {} s to create a file, which delays jobs and their logs: check its health and what else writes to it",
            host.dirs.data.display(),
            SLOW.as_secs()
        );
        let is_slow = slow_at.is_some_and(|time| time.elapsed() < REPORTED);
        let slow = is_slow.then(|| warning("DiskSlow", message));
        (host.observed).set_conditions("disk speed", slow.into_iter().collect());
    }
}
