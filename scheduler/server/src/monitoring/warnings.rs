//! Early warnings about this scheduler for administrators. `trainyard member list` shows them, and
//! the leader logs them.
//!
//! All history is held in memory and is sent in full to a scheduler that joins or has lost its
//! disk. Each related limit causes a warning once half of it is used.

use std::path::Path;
use std::sync::atomic::Ordering;

use nix::sys::statvfs::statvfs;
use prost_types::Timestamp;
use trainyard_core::levels::Level;
use trainyard_runtime::proc;
use trainyard_shared::names::host_list::compress;
use trainyard_shared::text::size;
use trainyard_shared::text::time;

use crate::auth::token_lifetime;
use crate::context::Context;
use crate::context::recovery;
use crate::external::login::Provider;
use crate::peers::site_settings;
use crate::pki::authority;

/// Bytes that the log may grow to while another scheduler catches up.
const LOG_MAX: u64 = 512 << 20;
/// Days before its end from which on a certificate is warned of.
const CERTIFICATE_DAYS: i64 = 14;

/// Everything that is to be said of this member, a sentence each.
pub fn current(context: &Context) -> Vec<String> {
    // Only a leader removes anything, and only a leader keeps this up to date.
    let leads = context.leadership.borrow().is_some();
    let doubt = context.clocks.doubt().filter(|_| leads);
    let kept = doubt.map(|why| format!("nothing is removed because of its age: {why}"));
    let config = &context.config;
    let state = context.changes.state_bytes.load(Ordering::Relaxed);
    let disk = free_disk(&config.data_dir).and_then(|free| of_disk(free, state as u64));
    let certificate = of_certificate(&certificate_expiry(context), context.clock.now().seconds);
    let all = kept.into_iter().chain(disk).chain(certificate);
    let all = all
        .chain(authority::warning(context))
        .chain(context.logins.provider.as_ref().and_then(Provider::warning))
        .chain(site_settings::warnings(context))
        .chain(of_leader(context));
    all.chain(history_warnings(context)).collect()
}

/// The leader's advice on the settings that would protect users from each other.
pub fn user_notices(context: &Context) -> Vec<String> {
    if context.leadership.borrow().is_none() {
        return Vec::new();
    }
    let each_user = context.state().quota("quota").each_user;
    let has_quota = each_user.is_some_and(|limits| limits.stored_mib.is_some());
    Vec::from_iter(context.config.user_limits.notice(has_quota))
}

/// The leader's advice on settings that new sites have.
pub fn notices(context: &Context) -> Vec<String> {
    let mut notices = Vec::from_iter(of_outages(context));
    notices.extend(token_lifetime::notice(context));
    let mut members = context.releases().into_iter();
    let holder = members.find(|member| member.knows.is_some_and(|it| !it.supports(Level::NEWEST)));
    notices.extend(holder.map(|holder| {
        format!(
            "{} holds the site at {}: to finish the upgrade, upgrade that scheduler, or remove its \
             TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL and restart it",
            holder.member,
            context.state().feature_level()
        )
    }));
    notices
}

/// The leader's advice on what would not survive an outage of the schedulers.
fn of_outages(context: &Context) -> Option<String> {
    let lease_ms = context.leadership.borrow().as_ref()?.lease.lease_ms;
    let is_unset = context.config.lease_witnesses.is_none();
    (is_unset && !site_settings::in_force(context).lease_witnesses).then(|| {
        format!(
            "an outage of all schedulers stops every job after {} s: add `lease_witnesses = true` at the top of each \
             scheduler.toml, and restart the schedulers one at a time",
            lease_ms.div_ceil(1000)
        )
    })
}

/// A recovery in progress, refused agents, what keeps silent hosts from being fenced, and
/// undelivered notifications.
fn of_leader(context: &Context) -> Vec<String> {
    let Some(leadership) = context.leadership.borrow().clone() else {
        return Vec::new();
    };
    let waits = recovery::waits_for(&context.state(), &leadership);
    let recovery = waits.map(|what| {
        format!("the site was restored from a backup, and jobs from that backup wait {what}")
    });
    let outdated = leadership.outdated_agents.lock().clone();
    let outdated = (!outdated.is_empty()).then(|| {
        format!(
            "the agents of {} are older than release 0.2.0, and are refused: upgrade trainyard-agent on those hosts",
            compress(outdated.iter().map(String::as_str))
        )
    });
    let fencing = leadership.fence_warnings.borrow().clone();
    let deliveries = context
        .notifier
        .warnings(&context.state(), &context.clock.now());
    recovery
        .into_iter()
        .chain(outdated)
        .chain(fencing)
        .chain(deliveries)
        .collect()
}

/// Bytes that a disk has left for this process.
pub fn free_disk(data_dir: &Path) -> Option<u64> {
    let disk = statvfs(data_dir).ok()?;
    disk.blocks_available().checked_mul(disk.fragment_size())
}

/// When the certificate ends that this member shows. What lies on the disk may be newer, or
/// damaged.
pub fn certificate_expiry(context: &Context) -> Timestamp {
    time::from_seconds(context.identity.identity().expires().as_second())
}

/// The log may grow to its bound, and a new snapshot lies beside the old one.
fn of_disk(free: u64, state: u64) -> Option<String> {
    let need = LOG_MAX.saturating_add(state);
    (free < need).then(|| {
        format!(
            "its disk has {} left, and may need {}: free space or enlarge the disk, because the scheduler stops when the disk is full",
            size::format(free),
            size::format(need)
        )
    })
}

fn of_certificate(end: &Timestamp, now_s: i64) -> Option<String> {
    let days = (end.seconds - now_s).div_euclid(86_400);
    (days < CERTIFICATE_DAYS).then(|| {
        format!(
            "its certificate expires on {}, after which all connections to it fail: issue a new certificate with `trainyard-scheduler \
             issue --member`, and restart the scheduler",
            time::readable(end)
        )
    })
}

/// What is to be said of the size of the history.
pub fn history_warnings(context: &Context) -> Vec<String> {
    let state = context.changes.state_bytes.load(Ordering::Relaxed);
    let limit = context.config.raft.max_snapshot_bytes;
    let state = size(u64::try_from(state).unwrap_or(u64::MAX), limit).map(|sizes| {
        format!(
            "the state uses {sizes} that another scheduler accepts (raft.max_snapshot_bytes): keep finished jobs for a shorter time \
             with `trainyard workspace update --keep-jobs-for`, or raise the limit on every scheduler"
        )
    });
    let memory = memory().and_then(|(used, all)| size(used, all)).map(|sizes| {
        format!(
            "this scheduler uses {sizes} of memory available to it: keep finished jobs for a shorter time with `trainyard workspace \
             update --keep-jobs-for`, or give it more memory"
        )
    });
    state.into_iter().chain(memory).collect()
}

/// `1.2 GB of the 2.1 GB`, from half of the limit on.
fn size(used: u64, limit: u64) -> Option<String> {
    (used >= limit / 2).then(|| format!("{} of the {}", size::format(used), size::format(limit)))
}

/// Bytes of memory that this process takes, and that it may take: what its control group allows, or
/// the host has.
fn memory() -> Option<(u64, u64)> {
    let bytes = |file, name| proc::number(&proc::text(file).ok()?, name)?.checked_mul(1024);
    let (used, host) = (
        bytes("self/status", "VmRSS:")?,
        bytes("meminfo", "MemTotal:")?,
    );
    Some((used, group_limit().map_or(host, |limit| limit.min(host))))
}

/// `memory.max` of the control group, version 2. None: no limit.
fn group_limit() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let limit = std::fs::read_to_string(format!("/sys/fs/cgroup/{own}/memory.max")).ok()?;
    limit.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_comes_from_half_of_the_limit_on() {
        const GIB: u64 = 1 << 30;
        assert_eq!(size(GIB - 1, 2 * GIB), None);
        let said = Some("1.1 GB of the 2.1 GB".to_owned());
        assert_eq!(size(GIB, 2 * GIB), said);
        assert!(size(3 * GIB, 2 * GIB).is_some());
    }

    #[test]
    fn a_small_disk_and_a_certificate_that_ends_are_warned_of_in_time() {
        const MIB: u64 = 1 << 20;
        assert_eq!(of_disk(600 * MIB, 80 * MIB), None);
        let said = of_disk(500 * MIB, 80 * MIB).unwrap_or_default();
        assert!(
            said.contains("has 524 MB left, and may need 621 MB"),
            "{said}"
        );
        let end = Timestamp {
            seconds: 20 * 86_400,
            nanos: 0,
        };
        assert_eq!(of_certificate(&end, 5 * 86_400), None);
        let said = of_certificate(&end, 7 * 86_400).unwrap_or_default();
        assert!(
            said.contains("expires on 1970-01-21 00:00:00 UTC"),
            "{said}"
        );
    }

    #[test]
    fn the_kernel_says_how_much_memory_there_is() {
        let (used, all) = memory().unwrap();
        assert!(0 < used && used < all, "{used} {all}");
    }
}
