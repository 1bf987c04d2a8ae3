//! Node leases, which the leader keeps in memory. A node without a lease runs no tasks.
//!
//! An agent counts its lease from when it *sent* a heartbeat that was acknowledged. The leader
//! counts from when it *received* that heartbeat, which is later. So when the leader's count passes
//! `lease + fence`, the agent (or each shim, if the agent is dead) has known for at least `fence`
//! that the lease has expired, and has killed its tasks. Only then may the node be marked as lost.
//! A new leader has seen no heartbeats and counts from the start of its term, which extends every
//! lease by up to one period and disturbs no job. Times are milliseconds of any monotonic clock.
//!
//! While no scheduler leads, [witnesses](super::witnesses) extend leases. A node with jobs is then
//! lost only when they prove that its lease was not extended. Faster reactions depend only on
//! heartbeats: a node that misses [`SILENT_BEATS`] heartbeats gets no new jobs.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Node, WitnessReport};
use trainyard_store::v1::LostNode;

use crate::rules::witnesses::Reports;
use crate::state::State;
pub use crate::state::nodes::is_live;

/// Heartbeats that a node may miss before it counts as silent.
const SILENT_BEATS: u64 = 5;
/// Least time that agents get to find a new leader: twice their longest pause between attempts.
const RECONNECT_MS: u64 = 4_000;
/// Longest that one proof of the leadership counts. With a long lease the fencing time is long, for
/// clocks that run wrong; agents must not stay that long with a leader that others have replaced.
const TRUST_MS: u64 = 5_000;

/// The times that leases hang on, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTimes {
    /// How long one acknowledged heartbeat lets a node run tasks.
    pub lease_ms: u64,
    /// How long after that its tasks are surely dead.
    pub fence_ms: u64,
    /// Between heartbeats.
    pub heartbeat_ms: u64,
}

impl LeaseTimes {
    /// Fencing time that goes with a lease: so long that clocks may run 5 % wrong, one too fast and
    /// the other too slow.
    pub const fn fence_of(lease_ms: u64) -> u64 {
        let fence_ms = TRUST_MS.saturating_add(lease_ms.saturating_mul(2) / 15);
        if fence_ms < 2 * TRUST_MS {
            2 * TRUST_MS
        } else {
            fence_ms
        }
    }

    /// After this time without a heartbeat a node gets no new work.
    pub fn silent_ms(&self) -> u64 {
        self.heartbeat_ms
            .saturating_mul(SILENT_BEATS)
            .min(self.lease_ms)
    }

    /// After this time a node that has not connected to a new leader is reported as silent.
    fn reconnect_ms(&self) -> u64 {
        let two_beats = self.heartbeat_ms.saturating_mul(2);
        two_beats.max(RECONNECT_MS).min(self.silent_ms())
    }

    /// How long a proof of the leadership counts: the rest of the fencing time is for clocks that
    /// run wrong.
    pub fn trust_ms(&self) -> u64 {
        (self.fence_ms / 2).min(TRUST_MS)
    }
}

/// A node whose agent has not been heard for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Silence {
    /// Milliseconds since the node was last heard, or since the start of the term if that was
    /// later.
    pub for_ms: u64,
    /// Milliseconds until the node is lost, unless it is heard again. `None`: too few witnesses
    /// respond for that to happen.
    pub lost_in_ms: Option<u64>,
}

/// The leases that one leader knows. Each term starts with a new table.
#[derive(Debug, Clone)]
pub struct LeaseTable {
    times: LeaseTimes,
    since_ms: u64,
    /// See [`LeaseTable::honour`].
    earlier_ms: u64,
    renewed: BTreeMap<String, Renewal>,
    reports: Reports,
}

#[derive(Debug, Clone, Copy)]
struct Renewal {
    session_epoch: u64,
    at_ms: u64,
    connected: bool,
    /// When the first Hello arrived that has not led to a session.
    hello_ms: Option<u64>,
}

/// What it takes to know that a silent node runs no tasks.
#[derive(Debug, Clone, Copy)]
enum Proof {
    /// The end of its lease: it has no jobs, or cannot extend the lease.
    Lease,
    /// Also the witnesses of every set from this generation on.
    Witnesses(u64),
    /// An administrator's word: after a restore, the node may have jobs and witnesses that the
    /// backup does not know.
    Administrator,
}

impl LeaseTable {
    /// Becomes leader at `now_ms`.
    pub fn new(times: LeaseTimes, now_ms: u64) -> Self {
        Self {
            times,
            since_ms: now_ms,
            earlier_ms: 0,
            renewed: BTreeMap::new(),
            reports: Reports::default(),
        }
    }

    /// Earlier leaders may have granted leases that last this long, with their fencing time. No
    /// node is lost before they have expired, even if it renews here: an agent never moves its
    /// deadline back.
    pub fn honour(&mut self, earlier_ms: u64) {
        self.earlier_ms = earlier_ms;
    }

    /// Whether an agent may hold a lease from this leader without having told it which tasks it
    /// runs.
    pub fn has_unregistered(&self, now_ms: u64) -> bool {
        let span_ms = self.times.lease_ms.saturating_add(self.times.fence_ms);
        let mut renewals = self.renewed.values();
        renewals.any(|r| r.session_epoch == 0 && now_ms < r.at_ms.saturating_add(span_ms))
    }

    /// A heartbeat, or Hello, of the session `session_epoch` arrived. One of an older session is
    /// ignored.
    pub fn renew(&mut self, node: &str, session_epoch: u64, now_ms: u64) {
        let renewal = Renewal {
            session_epoch,
            at_ms: now_ms,
            connected: true,
            hello_ms: None,
        };
        match self.renewed.get_mut(node) {
            Some(known) if known.session_epoch > session_epoch => {}
            Some(known) => *known = renewal,
            None => {
                self.renewed.insert(node.to_owned(), renewal);
            }
        }
    }

    /// Records what a heartbeat says about witnesses.
    pub fn witnessed(&mut self, node: &str, report: Option<WitnessReport>, now_ms: u64) {
        self.reports.take(node, report, now_ms);
    }

    pub(crate) fn reports(&self) -> &Reports {
        &self.reports
    }

    /// Protects a node for one lease after its Hello, so that it cannot be declared lost between
    /// its registration and the start of its session.
    pub fn hello_received(&mut self, node: &str, now_ms: u64) {
        self.renewed
            .entry(node.to_owned())
            .and_modify(|known| {
                known.at_ms = now_ms;
                known.hello_ms.get_or_insert(now_ms);
            })
            .or_insert(Renewal {
                session_epoch: 0,
                at_ms: now_ms,
                connected: false,
                hello_ms: Some(now_ms),
            });
    }

    /// The session ended. The lease runs on, but the node gets no new work. Ignored for an older
    /// session.
    pub fn forget(&mut self, node: &str, session_epoch: u64) {
        if let Some(known) = self.renewed.get_mut(node)
            && known.session_epoch == session_epoch
        {
            known.connected = false;
        }
    }

    /// Nodes whose tasks are dead by now.
    pub fn lost(&self, state: &State, now_ms: u64) -> Vec<LostNode> {
        live_nodes(state)
            .filter(|node| self.is_lost(state, node, now_ms))
            .map(as_lost)
            .collect()
    }

    /// Nodes that get no new work: without a session, or silent.
    pub fn unresponsive(&self, state: &State, now_ms: u64) -> BTreeSet<String> {
        let silent_ms = self.times.silent_ms();
        // Every plan asks for this. Both are in order of name, so that one pass does.
        let mut renewed = self.renewed.iter().peekable();
        live_nodes(state)
            .filter(|node| {
                while renewed.next_if(|(name, _)| **name < node.name).is_some() {}
                let known = renewed.peek().filter(|(name, _)| **name == node.name);
                known.is_none_or(|(_, r)| {
                    !r.connected || now_ms >= r.at_ms.saturating_add(silent_ms)
                })
            })
            .map(|node| node.name.clone())
            .collect()
    }

    /// How long a node has been silent. `None`: it was heard lately, or counts as lost. An agent
    /// that repeats Hello without starting a session is silent, although each Welcome may have
    /// given it a lease.
    pub fn silence(&self, state: &State, node: &str, now_ms: u64) -> Option<Silence> {
        let node = state.nodes.get(node).filter(|node| is_live(node))?;
        let mut silence = self.outlook(state, node, now_ms);
        if let Some(hello_ms) = self.renewed.get(&node.name).and_then(|r| r.hello_ms) {
            silence.for_ms = now_ms.saturating_sub(hello_ms);
        }
        let limit_ms = if self.renewed.contains_key(&node.name) {
            self.times.silent_ms()
        } else {
            self.times.reconnect_ms()
        };
        (silence.for_ms >= limit_ms).then_some(silence)
    }

    /// As [`LeaseTable::silence`], however short it is.
    pub(crate) fn outlook(&self, state: &State, node: &Node, now_ms: u64) -> Silence {
        let responding_ms = now_ms.saturating_sub(self.times.silent_ms());
        let proof_ms = match self.proof_for(state, node) {
            Proof::Lease => Some(0),
            Proof::Witnesses(generation) => self.reports.forecast(state, generation, responding_ms),
            Proof::Administrator => None,
        };
        let lost_ms = proof_ms.map(|at_ms| at_ms.max(self.expiry_ms(&node.name)));
        Silence {
            for_ms: self.silent_for_ms(&node.name, now_ms),
            lost_in_ms: lost_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
        }
    }

    /// Whether the node has missed [`SILENT_BEATS`] heartbeats in this term.
    pub(crate) fn has_missed_heartbeats(&self, node: &str, now_ms: u64) -> bool {
        self.silent_for_ms(node, now_ms) >= self.times.silent_ms()
    }

    /// Milliseconds since the node was heard, or since this leader started if that was later.
    pub(crate) fn silent_for_ms(&self, node: &str, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.heard_at(node))
    }

    /// When [`LeaseTable::lost`] may next have something new to say; `None` without nodes.
    pub fn next_check(&self, state: &State, now_ms: u64) -> Option<u64> {
        let check_ms = |node: &Node| match self.expiry_ms(&node.name) {
            at_ms if at_ms > now_ms => at_ms,
            _ if self.is_lost(state, node, now_ms) => now_ms,
            // It waits for the heartbeats of the witnesses.
            _ => now_ms.saturating_add(self.times.heartbeat_ms.div_ceil(2)),
        };
        live_nodes(state).map(check_ms).min()
    }

    /// Whether the witnesses prove that every lease from before this term has expired, also those
    /// of nodes that the state does not know. A site that is too small for witnesses has no such
    /// proof, and needs none: see [`Proof::Administrator`].
    pub fn have_earlier_leases_expired(&self, state: &State) -> bool {
        let mut sets = state.witness_sets().iter();
        sets.any(|set| set.lease_ms > 0 && set.witnesses.is_empty())
            || self.reports.prove_expiry(state, 0, self.since_ms)
    }

    fn is_lost(&self, state: &State, node: &Node, now_ms: u64) -> bool {
        let expiry_ms = self.expiry_ms(&node.name);
        now_ms >= expiry_ms
            && match self.proof_for(state, node) {
                Proof::Lease => true,
                Proof::Witnesses(generation) => {
                    self.reports.prove_expiry(state, generation, expiry_ms)
                }
                Proof::Administrator => false,
            }
    }

    fn proof_for(&self, state: &State, node: &Node) -> Proof {
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::IgnoreWitnesses) {
            return Proof::Lease;
        }
        if !state.has_witnesses() {
            Proof::Lease
        } else if state.is_unseen_since_restore(node) {
            Proof::Administrator
        } else if state.is_busy(&node.name) {
            Proof::Witnesses(self.reports.generation(&node.name))
        } else {
            Proof::Lease
        }
    }

    fn heard_at(&self, node: &str) -> u64 {
        self.renewed
            .get(node)
            .map_or(self.since_ms, |r| r.at_ms.max(self.since_ms))
    }

    /// When the leases that the node has from leaders have expired, with their fencing time.
    pub(crate) fn expiry_ms(&self, node: &str) -> u64 {
        let renewed = self.heard_at(node);
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::LeaseWithoutFence) {
            return renewed.saturating_add(self.times.lease_ms);
        }
        renewed
            .saturating_add(self.times.lease_ms)
            .saturating_add(self.times.fence_ms)
            .max(self.since_ms.saturating_add(self.earlier_ms))
    }
}

pub(crate) fn live_nodes(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes.values().filter(|node| is_live(node))
}

/// Names the node and its current session, for a command that must not affect a later session.
pub(crate) fn as_lost(node: &Node) -> LostNode {
    LostNode {
        node: node.name.clone(),
        session_epoch: node.session_epoch,
    }
}
