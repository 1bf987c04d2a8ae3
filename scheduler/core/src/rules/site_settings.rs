//! Settings that must not depend on which scheduler leads: leases, retention and the default limits
//! of users.
//!
//! The state holds the values in force. They change only when the files of all schedulers agree on
//! a new value, so one scheduler with another file can neither shorten a lease nor remove history.
//! When leases get shorter, the state remembers the earlier length until those leases have expired.

use trainyard_proto::v1::{RetentionPolicy, SiteSettings};

use crate::rules::lease::LeaseTimes;
use crate::state::State;

impl State {
    /// The settings in force. `None`: not recorded yet, and the leader uses its own file.
    pub fn site_settings(&self) -> Option<SiteSettings> {
        self.site_settings
    }

    /// Longest lease plus fencing time under earlier settings that may not have expired yet; 0:
    /// none.
    pub fn earlier_lease_ms(&self) -> u64 {
        self.earlier_lease_ms
    }

    /// The lease times of a leader whose file says `own`.
    pub fn lease_times(&self, own: LeaseTimes) -> LeaseTimes {
        self.site_settings.map_or(own, |site| LeaseTimes {
            lease_ms: site.lease_ms,
            fence_ms: site.fence_ms,
            heartbeat_ms: own.heartbeat_ms.min(site.lease_ms / 3).max(1),
        })
    }

    pub(crate) fn set_site_settings(&mut self, new: SiteSettings, earlier_leases_expired: bool) {
        let old = self.site_settings.replace(new);
        let earlier = if earlier_leases_expired {
            0
        } else {
            self.earlier_lease_ms
        };
        let longest = earlier.max(old.as_ref().map_or(0, span_ms));
        self.earlier_lease_ms = if longest > span_ms(&new) { longest } else { 0 };
    }
}

fn span_ms(settings: &SiteSettings) -> u64 {
    settings.lease_ms.saturating_add(settings.fence_ms)
}

/// The settings that should be in force, given the files of all schedulers. The first ones are the
/// most cautious of each file.
pub fn agreed(current: Option<SiteSettings>, files: &[SiteSettings]) -> Option<SiteSettings> {
    let Some(mut next) = current else {
        return files.iter().copied().reduce(most_cautious);
    };
    if let Some(lease) = unanimous(files, |file| (file.lease_ms, file.fence_ms)) {
        (next.lease_ms, next.fence_ms) = lease;
    }
    next.lease_witnesses =
        unanimous(files, |file| file.lease_witnesses).unwrap_or(next.lease_witnesses);
    next.retention = unanimous(files, |file| file.retention).unwrap_or(next.retention);
    next.usage_retention_days =
        unanimous(files, |file| file.usage_retention_days).unwrap_or(next.usage_retention_days);
    next.user_queued_jobs =
        unanimous(files, |file| file.user_queued_jobs).unwrap_or(next.user_queued_jobs);
    next.user_stored_mib =
        unanimous(files, |file| file.user_stored_mib).unwrap_or(next.user_stored_mib);
    Some(next)
}

fn unanimous<T: PartialEq>(files: &[SiteSettings], of: impl Fn(&SiteSettings) -> T) -> Option<T> {
    let mut values = files.iter().map(of);
    let first = values.next()?;
    values.all(|value| value == first).then_some(first)
}

fn most_cautious(one: SiteSettings, other: SiteSettings) -> SiteSettings {
    let [a, b] = [one, other].map(|settings| settings.retention.unwrap_or_default());
    // No age and a count of 0 mean no limit.
    let ages = a.max_age.zip(b.max_age);
    let looser = |a: u32, b: u32| if a == 0 || b == 0 { 0 } else { a.max(b) };
    SiteSettings {
        lease_ms: one.lease_ms.max(other.lease_ms),
        fence_ms: one.fence_ms.max(other.fence_ms),
        lease_witnesses: one.lease_witnesses && other.lease_witnesses,
        retention: Some(RetentionPolicy {
            max_age: ages.map(|(a, b)| std::cmp::max_by_key(a, b, |age| (age.seconds, age.nanos))),
            max_finished_jobs: looser(a.max_finished_jobs, b.max_finished_jobs),
        }),
        usage_retention_days: one.usage_retention_days.max(other.usage_retention_days),
        user_queued_jobs: looser(one.user_queued_jobs, other.user_queued_jobs),
        user_stored_mib: looser(one.user_stored_mib, other.user_stored_mib),
    }
}
