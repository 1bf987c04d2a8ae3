//! The table `[lease]`: how long nodes may run tasks without contact with the schedulers.
//!
//! If only `lease_ms` is set, the fencing time is scaled to match: with a short fencing time and a
//! long lease, slight clock drift could start a job twice.

use serde::Deserialize;
use toml::Spanned;
use trainyard_core::lease::LeaseTimes;

use super::error::ConfigError;

/// Long enough for a switch to be restarted.
const LEASE_MS: u64 = 300_000;
const HEARTBEAT_MS: u64 = 2_000;
/// Least fencing time: with less, no majority could confirm the leader often enough for any lease
/// to be renewed.
const MIN_FENCE_MS: u64 = 200;
const DAY_MS: u64 = 86_400_000;

/// The lines that `init` writes.
pub(crate) const NEW_SITE: &str = "\
# Jobs keep running while no scheduler leads.
lease_witnesses = true
";

/// The leases of nodes.
#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(super) struct FileLease {
    /// How long a node can run tasks without contact with the schedulers or its witnesses; see
    /// [Outages](docs/admin/outages.md). Replicated. Default: 300,000.
    lease_ms: Option<u64>,
    /// A node is declared lost `lease_ms` + `fence_ms` after its last heartbeat. At least 200.
    /// Default: 5,000 + 2/15 of `lease_ms`, but at least 10,000 (45,000 with the default lease).
    fence_ms: Option<u64>,
    /// Interval between a node's heartbeats. A node that misses five heartbeats gets no new jobs.
    /// Default: 2,000.
    heartbeat_ms: Option<u64>,
}

pub(super) fn check(
    section: Option<&Spanned<FileLease>>,
    at: &dyn Fn(usize, String) -> ConfigError,
) -> Result<LeaseTimes, ConfigError> {
    let file = section.map_or_else(FileLease::default, |section| *section.get_ref());
    let lease_ms = file.lease_ms.unwrap_or(LEASE_MS);
    let times = LeaseTimes {
        lease_ms,
        fence_ms: file
            .fence_ms
            .unwrap_or_else(|| LeaseTimes::fence_of(lease_ms)),
        heartbeat_ms: file.heartbeat_ms.unwrap_or(HEARTBEAT_MS),
    };
    match (section, problem(&times)) {
        (Some(section), Some(problem)) => Err(at(section.span().start, problem)),
        _ => Ok(times),
    }
}

fn problem(times: &LeaseTimes) -> Option<String> {
    let LeaseTimes {
        lease_ms,
        fence_ms,
        heartbeat_ms,
    } = *times;
    if heartbeat_ms == 0 || heartbeat_ms > lease_ms / 3 {
        Some(format!(
            "lease.heartbeat_ms: {heartbeat_ms} must be at least 1 and at most a third of lease_ms ({lease_ms}), so that a lease \
             survives one lost heartbeat"
        ))
    } else if fence_ms < MIN_FENCE_MS {
        Some(format!(
            "lease.fence_ms: {fence_ms} must be at least {MIN_FENCE_MS}: a disconnected node needs this time to kill its tasks, and \
             for part of this time the leader renews leases without consulting the other schedulers"
        ))
    } else if lease_ms > DAY_MS || fence_ms > DAY_MS {
        Some("lease: lease_ms and fence_ms must be at most 86400000 (a day)".into())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_outlive_minutes_and_old_settings_keep_their_meaning() {
        let read = |text: &str| {
            let section: Spanned<FileLease> = toml::from_str::<toml::Table>(text)
                .map(|table| Spanned::new(0..0, table.try_into().unwrap()))
                .unwrap();
            let checked = check(Some(&section), &|_, problem| panic!("{problem}"));
            checked.unwrap()
        };
        let times = |lease_ms, fence_ms, heartbeat_ms| LeaseTimes {
            lease_ms,
            fence_ms,
            heartbeat_ms,
        };
        assert_eq!(read(""), times(300_000, 45_000, 2_000));
        assert_eq!(read("lease_ms = 20000"), times(20_000, 10_000, 2_000));
        assert_eq!(read("heartbeat_ms = 5000"), times(300_000, 45_000, 5_000));
        assert_eq!(read("fence_ms = 60000"), times(300_000, 60_000, 2_000));
    }
}
