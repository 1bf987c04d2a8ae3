//! Leases and retention do not depend on which scheduler leads.

use prost_types::Duration;
use trainyard_core::State;
use trainyard_core::lease::{LeaseTable, LeaseTimes};
use trainyard_core::site_settings::agreed;
use trainyard_proto::v1::{RetentionPolicy, SiteSettings};
use trainyard_store::v1::{SetSiteSettings, command::Kind};

use crate::world::World;

fn file(lease_ms: u64, days: Option<i64>, max_finished_jobs: u32) -> SiteSettings {
    SiteSettings {
        lease_ms,
        fence_ms: lease_ms / 10,
        retention: Some(RetentionPolicy {
            max_age: days.map(|days| Duration {
                seconds: days * 86_400,
                nanos: 0,
            }),
            max_finished_jobs,
            ..Default::default()
        }),
        usage_retention_days: 400,
        ..Default::default()
    }
}

#[test]
fn the_first_settings_are_the_most_cautious_and_later_ones_need_every_file() {
    let files = [file(10_000, Some(9), 5), file(120_000, Some(1), 0)];
    let first = agreed(None, &files);
    assert_eq!(first, Some(file(120_000, Some(9), 0)));
    let for_ever = [files[0], file(10_000, None, 7)];
    assert_eq!(agreed(None, &for_ever), Some(for_ever[1]));
    assert_eq!(agreed(first, &files), first);
    assert_eq!((agreed(first, &[]), agreed(None, &[])), (first, None));
    let lease_only = [files[0], file(10_000, Some(1), 0)];
    assert_eq!(agreed(first, &lease_only), Some(file(10_000, Some(9), 0)));
}

/// Leaders with random files follow each other, change the settings and renew one node's lease.
#[test]
fn no_leader_loses_a_node_before_the_longest_lease_that_was_granted_has_expired() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut w = World::new(1, 0);
        let set = |w: &mut World, settings, earlier_leases_expired| {
            w.ok(Kind::SetSiteSettings(SetSiteSettings {
                settings,
                earlier_leases_expired,
            }));
            w.state = State::from_snapshot(&w.state.to_snapshot()).unwrap();
        };
        set(&mut w, Some(file(50_000, None, 0)), false);
        let (mut now, mut dead_at) = (0, 0);
        for _term in 0..12 {
            let times = w.state.lease_times(LeaseTimes {
                lease_ms: rng.u64(1_000..100_000),
                fence_ms: 200,
                heartbeat_ms: 30_000,
            });
            assert!(times.heartbeat_ms * 3 <= times.lease_ms);
            let (since, earlier) = (now, w.state.earlier_lease_ms());
            let mut table = LeaseTable::new(times, since);
            table.honour(earlier);
            now += rng.u64(0..60_000);
            if rng.bool() {
                table.renew("nodes/n1", 1, now);
                dead_at = dead_at.max(now + times.lease_ms + times.fence_ms);
            }
            let lost_at = table.next_check(&w.state, since).unwrap();
            assert!(lost_at >= dead_at, "seed {seed}: {lost_at} < {dead_at}");
            let settings = if rng.bool() {
                Some(file(rng.u64(1_000..100_000), None, 0))
            } else {
                w.state.site_settings()
            };
            let is_same = settings == w.state.site_settings();
            set(&mut w, settings, now - since >= earlier);
            if is_same && now - since >= earlier {
                assert_eq!(w.state.earlier_lease_ms(), 0);
            }
        }
    }
}
