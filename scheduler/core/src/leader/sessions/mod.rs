//! The agents' sessions, which the leader keeps in memory for one term: the current session and the
//! lease of each node. Times are milliseconds of a monotonic clock.
//!
//! A heartbeat must never be acknowledged after its node's lease has expired, because the agent
//! would rely on a lease that the log is about to revoke. So sessions and leases are in one table,
//! and an expired lease ends the session in the same step.
//!
//! A leader that has been replaced without noticing, for example while its disk hangs, must not
//! acknowledge heartbeats either, because the new leader counts every lease from the start of its
//! own term. So leases are renewed only for a short time after the leader last confirmed its
//! leadership ([`SessionTable::prove`]).
//!
//! An agent is accepted only when it is certain that no other agent responds for its node
//! ([`SessionTable::admit`]); see [`crate::leader::identity`]. A node is registered for one agent
//! at a time, and only if no other registration came in between ([`SessionTable::register`]).

mod session;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Hello, WitnessReport};
use trainyard_store::v1::LostNode;

pub use self::session::{Session, prepare_report};
use crate::leader::identity::{self, Doubt, Twin};
use crate::rules::lease::{LeaseTable, LeaseTimes, Silence, as_lost};
use crate::state::State;
use crate::state::nodes::is_live;

/// The session is not, or no longer, the one of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("another session of this node has started, or its lease has expired: connect again")]
pub struct Superseded;

/// The permission for one agent to register its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    node: String,
    speaker: String,
    /// The node's session epoch when the agent was admitted.
    epoch: Option<u64>,
}

/// What came of a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// It renewed the lease and is to be acknowledged.
    Renewed {
        /// The node was silent before: placement should look at it again.
        was_silent: bool,
    },
    /// No acknowledgement, because this scheduler may no longer lead. If that persists, the agent
    /// tries another scheduler.
    Unproven,
}

/// The node's agent was heard a moment ago, so that its tasks may well run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("its agent last responded {} s ago", .0 / 1000)]
pub struct StillHeard(pub u64);

/// What this leader has noticed of a node and the log does not know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    /// Its agent does not answer.
    Silent(Silence),
    /// Another host has its identity, and is refused.
    Copied(Twin),
}

/// How long a refused host is spoken of after its last attempt, in milliseconds.
const REFUSED_MS: u64 = 120_000;

/// The sessions and leases of one term. `T` is the caller's handle of a session; it comes back when
/// the session must end.
#[derive(Debug)]
pub struct SessionTable<T> {
    times: LeaseTimes,
    /// When this member led for certain.
    proven_ms: Option<u64>,
    leases: LeaseTable,
    live: BTreeMap<String, Live<T>>,
    /// The agents whose registration is proposed but not decided, by node.
    registering: BTreeMap<String, String>,
    /// Hosts that were refused, by the node whose identity they have, and when they last came.
    refused: BTreeMap<String, (Twin, u64)>,
}

#[derive(Debug)]
struct Live<T> {
    epoch: u64,
    /// Which start of the agent it is.
    speaker: String,
    /// When the lease was renewed.
    heard_ms: u64,
    /// When the agent said anything.
    spoke_ms: u64,
    /// Another agent that came for this node, and when it came first.
    rival: Option<(String, u64)>,
    handle: T,
}

impl<T> SessionTable<T> {
    /// Starts a term at `now_ms`.
    pub fn new(times: LeaseTimes, now_ms: u64) -> Self {
        Self {
            times,
            proven_ms: None,
            leases: LeaseTable::new(times, now_ms),
            live: BTreeMap::new(),
            registering: BTreeMap::new(),
            refused: BTreeMap::new(),
        }
    }

    /// See [`LeaseTable::honour`].
    pub fn honour(&mut self, earlier_ms: u64) {
        self.leases.honour(earlier_ms);
    }

    /// The leases of this term.
    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Whether a majority has confirmed the leadership recently enough to renew leases.
    pub fn is_proven(&self, now_ms: u64) -> bool {
        let proven = |at: u64| now_ms < at.saturating_add(self.times.trust_ms());
        self.proven_ms.is_some_and(proven)
    }

    /// A majority has confirmed the leadership in answer to a question that was asked at
    /// `asked_ms`.
    pub fn prove(&mut self, asked_ms: u64) {
        self.proven_ms = self.proven_ms.max(Some(asked_ms));
    }

    /// Milliseconds between two questions to the majority.
    pub fn proof_interval_ms(&self) -> u64 {
        (self.times.trust_ms() / 4).max(1)
    }

    /// Whether this agent may represent its node. Call before [`SessionTable::hello_received`], so
    /// that a refused agent changes nothing.
    pub fn admit(&mut self, state: &State, hello: &Hello, now_ms: u64) -> Result<Ticket, Doubt> {
        let name = format!("nodes/{}", hello.node);
        let node = state.nodes.get(&name);
        let ticket = Ticket {
            node: name.clone(),
            speaker: identity::speaker(hello).to_owned(),
            epoch: node.map(|node| node.session_epoch),
        };
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::BelieveCopies) {
            return Ok(ticket);
        }
        let verdict = match (self.rivalry(&name, &ticket.speaker, now_ms), node) {
            (OtherAgent::None, Some(node)) if !identity::is_believed(state, node, hello) => {
                Err(Doubt::Unproven(
                    Twin::new(node, hello),
                    self.leases.outlook(state, node, now_ms),
                ))
            }
            // The registered agent may be looking for this leader, or restarting.
            (OtherAgent::None, Some(node))
                if identity::has_other_directory(node, hello)
                    && self.leases.silent_for_ms(&name, now_ms)
                        < self.times.silent_ms().min(self.times.lease_ms / 2) =>
            {
                Err(Doubt::Undecided(self.times.heartbeat_ms))
            }
            (OtherAgent::None, _) => Ok(ticket),
            (OtherAgent::Alive, Some(node)) => Err(Doubt::Served(Twin::new(node, hello))),
            (OtherAgent::Undecided | OtherAgent::Alive, _) => {
                Err(Doubt::Undecided(2 * self.times.heartbeat_ms))
            }
        };
        if let Err(Doubt::Served(twin) | Doubt::Unproven(twin, _)) = &verdict {
            self.refused.insert(name, (twin.clone(), now_ms));
        }
        verdict
    }

    /// Whether another agent than `newcomer` answers for the node. It is not asked: it sends
    /// heartbeats anyway.
    fn rivalry(&mut self, node: &str, newcomer: &str, now_ms: u64) -> OtherAgent {
        if self
            .registering
            .get(node)
            .is_some_and(|own| own != newcomer)
        {
            return OtherAgent::Undecided;
        }
        let beat_ms = self.times.heartbeat_ms;
        let Some(live) = self.live.get_mut(node) else {
            return OtherAgent::None;
        };
        // An agent gives up a session in which it hears nothing for this long; so does the leader.
        let quiet_ms = 3 * beat_ms + 500;
        if live.speaker == newcomer || now_ms >= live.spoke_ms.saturating_add(quiet_ms) {
            return OtherAgent::None;
        }
        let since_ms = match &live.rival {
            Some((rival, since_ms)) if rival == newcomer => *since_ms,
            _ => {
                live.rival = Some((newcomer.to_owned(), now_ms));
                now_ms
            }
        };
        // What came at the same time as the newcomer may have been on its way when its sender died.
        if live.spoke_ms > since_ms.saturating_add(beat_ms / 2) {
            OtherAgent::Alive
        } else {
            OtherAgent::Undecided
        }
    }

    /// Call before an agent's registration is proposed. The node counts as alive from then on, so
    /// its lease must not expire before its session starts.
    pub fn hello_received(&mut self, node: &str, now_ms: u64) {
        self.leases.hello_received(node, now_ms);
    }

    /// Call before the registration is proposed, and then either [`SessionTable::open`] or
    /// [`SessionTable::cancel_registration`]. A copy of the agent may have registered, and started
    /// jobs, since the ticket was issued.
    pub fn register(&mut self, state: &State, ticket: &Ticket) -> Result<(), Superseded> {
        let epoch = state.nodes.get(&ticket.node).map(|node| node.session_epoch);
        if epoch != ticket.epoch || self.registering.contains_key(&ticket.node) {
            return Err(Superseded);
        }
        self.registering
            .insert(ticket.node.clone(), ticket.speaker.clone());
        Ok(())
    }

    /// The proposed registration of the node has failed.
    pub fn cancel_registration(&mut self, node: &str) {
        self.registering.remove(node);
    }

    /// Starts the session `epoch` of a node, whose agent is `speaker` ([`identity::speaker`]);
    /// gives the handle of the older one, which must end.
    pub fn open(
        &mut self,
        node: &str,
        speaker: &str,
        epoch: u64,
        handle: T,
        now_ms: u64,
    ) -> Result<Option<T>, Superseded> {
        self.registering.remove(node);
        if self.live.get(node).is_some_and(|live| live.epoch >= epoch) {
            return Err(Superseded);
        }
        let live = Live {
            epoch,
            speaker: speaker.to_owned(),
            heard_ms: now_ms,
            spoke_ms: now_ms,
            rival: None,
            handle,
        };
        self.leases.renew(node, epoch, now_ms);
        // It may be the one that was refused before. If not, that one comes again.
        self.refused.remove(node);
        let older = self.live.insert(node.to_owned(), live);
        Ok(older.map(|older| older.handle))
    }

    /// A heartbeat: renews the lease, if this member leads for certain.
    pub fn renew(&mut self, node: &str, epoch: u64, now_ms: u64) -> Result<Heard, Superseded> {
        let is_proven = self.is_proven(now_ms);
        let live = self
            .live
            .get_mut(node)
            .filter(|live| live.epoch == epoch)
            .ok_or(Superseded)?;
        live.spoke_ms = now_ms;
        if !is_proven {
            return Ok(Heard::Unproven);
        }
        let was_silent = now_ms.saturating_sub(live.heard_ms) >= self.times.silent_ms();
        live.heard_ms = now_ms;
        self.leases.renew(node, epoch, now_ms);
        Ok(Heard::Renewed { was_silent })
    }

    /// Records the witness report of a heartbeat that [`SessionTable::renew`] has accepted.
    pub fn witnessed(&mut self, node: &str, report: Option<WitnessReport>, now_ms: u64) {
        self.leases.witnessed(node, report, now_ms);
    }

    /// The session has ended. Without effect if a newer one has started.
    pub fn close(&mut self, node: &str, epoch: u64) {
        if self.live.get(node).is_some_and(|live| live.epoch == epoch) {
            self.live.remove(node);
        }
        self.leases.forget(node, epoch);
    }

    /// How many nodes have a session.
    pub fn count(&self) -> usize {
        self.live.len()
    }

    /// Whether the node has a session of this term.
    pub fn is_connected(&self, node: &str) -> bool {
        self.live.contains_key(node)
    }

    /// Nodes whose tasks are dead by now, and the handles of the sessions whose leases have
    /// expired. These must end: no heartbeat of theirs is acknowledged any more.
    pub fn expire_leases(&mut self, state: &State, now_ms: u64) -> (Vec<LostNode>, Vec<T>) {
        let lost = self.leases.lost(state, now_ms);
        let mut ended = Vec::new();
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::AcknowledgeCondemned) {
            return (lost, ended);
        }
        for node in &lost {
            let is_older = |live: &Live<T>| live.epoch <= node.session_epoch;
            if self.live.get(&node.node).is_some_and(is_older)
                && let Some(live) = self.live.remove(&node.node)
            {
                ended.push(live.handle);
            }
        }
        // Nodes that wait for their witnesses must register again too.
        let leases = &self.leases;
        let overdue = self
            .live
            .extract_if(.., |node, _| now_ms >= leases.expiry_ms(node));
        ended.extend(overdue.map(|(_, live)| live.handle));
        (lost, ended)
    }

    /// Declares a node's tasks dead without waiting for its lease. Returns what to write to the
    /// log, unless it is there already, and the handle of a session to close.
    pub fn write_off(
        &mut self,
        state: &State,
        node: &str,
        now_ms: u64,
    ) -> Result<(Option<LostNode>, Option<T>), StillHeard> {
        let Some(node) = state.nodes.get(node).filter(|node| is_live(node)) else {
            return Ok((None, None));
        };
        // A heartbeat counts here even if it renewed no lease.
        let spoke = self.live.get(&node.name).map(|live| live.spoke_ms);
        let silent_ms = self.leases.silent_for_ms(&node.name, now_ms);
        let for_ms = spoke.map_or(silent_ms, |at| silent_ms.min(now_ms.saturating_sub(at)));
        if for_ms < self.times.silent_ms() {
            return Err(StillHeard(for_ms));
        }
        let lost = as_lost(node);
        let session = self.live.remove(&node.name);
        Ok((Some(lost), session.map(|live| live.handle)))
    }

    /// What is to be said of a node beyond what the log knows.
    pub fn remark(&self, state: &State, node: &str, now_ms: u64) -> Option<Remark> {
        if let Some(silence) = self.leases.silence(state, node, now_ms) {
            return Some(Remark::Silent(silence));
        }
        let is_taken = state.nodes.get(node).is_some_and(is_live);
        let (twin, at_ms) = self.refused.get(node).filter(|_| is_taken)?;
        let lately = now_ms < at_ms.saturating_add(REFUSED_MS);
        lately.then(|| Remark::Copied(twin.clone()))
    }

    /// Nodes that get no new work.
    pub fn unresponsive(&self, state: &State, now_ms: u64) -> BTreeSet<String> {
        self.leases.unresponsive(state, now_ms)
    }

    /// When [`SessionTable::expire_leases`] may next find something; `None` without nodes.
    pub fn next_check(&self, state: &State, now_ms: u64) -> Option<u64> {
        self.leases.next_check(state, now_ms)
    }
}

/// Whether another agent answers for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherAgent {
    None,
    Alive,
    Undecided,
}

#[cfg(test)]
mod tests;
