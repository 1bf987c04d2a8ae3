//! What the leader does about silent hosts before their leases expire: it chooses witnesses,
//! abandons unstarted attempts, and runs the fence command.

use trainyard_core::{State, witnesses};
use trainyard_proto::v1::SiteSettings;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{MarkNodesLost, SetSiteSettings};

use super::{Desk, Duties, Loop};
use crate::clock::MS;
use crate::event::{Event, Fault, FenceRun};
use crate::work::Duty;

/// Milliseconds between two checks.
const INTERVAL_MS: u64 = 500;

impl Duties {
    pub(super) fn watch_silence(&mut self, desk: &mut Desk<'_>, member: u64) {
        let conditions = &desk.env.conditions;
        let (has_witnesses, fences) = (conditions.witnesses, conditions.fences);
        if !(has_witnesses || fences) || !self.silence.is_due(desk.now_ms, || false) {
            return;
        }
        self.silence = Loop::Waits(desk.now_ms + INTERVAL_MS);
        if fences {
            self.fence(desk, member);
        }
        if has_witnesses && let Some(command) = self.witness_command(desk) {
            desk.env.note(|| format!("{command:?}"));
            desk.propose(Duty::Witnesses, command);
            self.silence = Loop::Decides;
        }
    }

    fn witness_command(&self, desk: &mut Desk<'_>) -> Option<Kind> {
        let lease = desk.env.conditions.lease;
        let is_on = |state: &State| {
            state
                .site_settings()
                .is_some_and(|site| site.lease_witnesses)
        };
        let is_on = desk.state(is_on);
        // Now and then an administrator turns the witnesses off for a while.
        let is_steady = desk.env.conditions.patient;
        let toggles = desk.env.chance(match (is_on, is_steady) {
            (true, true) => 0,
            (true, false) => 5,
            (false, true) => 1_000,
            (false, false) => 300,
        });
        if toggles {
            let settings = SiteSettings {
                lease_ms: lease.lease_ms,
                fence_ms: lease.fence_ms,
                lease_witnesses: !is_on,
                ..SiteSettings::default()
            };
            return Some(Kind::SetSiteSettings(SetSiteSettings {
                settings: Some(settings),
                earlier_leases_expired: false,
            }));
        }
        let abandons = desk.env.conditions.abandons;
        let (leases, now_ms) = (self.table.leases(), desk.now_ms);
        desk.state(|state| {
            witnesses::next_command(state, leases, &[], now_ms).or_else(|| {
                trainyard_core::unstarted::next_command(state, leases, now_ms).filter(|_| abandons)
            })
        })
    }

    fn fence(&mut self, desk: &mut Desk<'_>, member: u64) {
        let (now_ms, time) = (desk.now_ms, desk.time);
        for (host, result) in std::mem::take(&mut self.fence_results) {
            let (node, table, fencer) =
                (format!("nodes/n{host}"), &mut self.table, &mut self.fencer);
            let written_off = desk.state(|state| {
                let is_off = fencer.finished(state, table.leases(), (&node, result), now_ms);
                is_off.then(|| table.write_off(state, &node, now_ms))
            });
            if let Some(Ok((Some(lost), session))) = written_off {
                desk.env.note(|| format!("{node} was fenced"));
                if let Some(link) = session {
                    self.end_session(desk.env, link);
                }
                let nodes = vec![lost];
                desk.propose(Duty::Fenced, Kind::MarkNodesFenced(MarkNodesLost { nodes }));
            }
        }
        let (table, fencer) = (&self.table, &mut self.fencer);
        let is_proven = table.is_proven(now_ms);
        let orders =
            desk.state(|state| fencer.check(state, table.leases(), is_proven, (now_ms, &time)));
        let hosts = orders
            .fence
            .iter()
            .map(|node| node.trim_start_matches("nodes/n"));
        for host in hosts.filter_map(|host| host.parse().ok()) {
            let term = self.term;
            let delay = desk.env.between(MS, 3_000 * MS);
            let run = FenceRun { member, term, host };
            desk.env.after(delay, Event::Fault(Fault::Fence(run)));
        }
    }
}
