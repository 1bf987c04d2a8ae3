//! One term of leadership: its leases and sessions. This module adds the clock and the wake-ups to
//! the pure [`SessionTable`].
//!
//! Leases and sessions exist only in the leader's memory and end with the term. The log records
//! only that a node registered (which gives the session its epoch) and that nodes were lost.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trainyard_core::State;
use trainyard_core::identity::Doubt;
use trainyard_core::lease::LeaseTimes;
pub use trainyard_core::sessions::{Heard, Superseded, Ticket};
use trainyard_core::sessions::{Remark, SessionTable, StillHeard};
use trainyard_core::stalls::Stalls;
use trainyard_proto::v1::{Hello, WitnessReport};
use trainyard_store::v1::LostNode;

use super::spared::SparedJobs;
use crate::context::usage::LiveUsage;

/// The sessions, leases and samples of one term as the leader.
#[derive(Debug)]
pub struct Leadership {
    /// Term of the replicated log.
    pub term: u64,
    /// Cancelled when the term is over.
    pub ended: CancellationToken,
    /// The lease times of this term.
    pub lease: LeaseTimes,
    /// What the fencing loop wants administrators to know.
    pub fence_warnings: watch::Sender<Vec<String>>,
    /// The nodes whose agents were last refused as too old.
    pub outdated_agents: Mutex<BTreeSet<String>>,
    /// Running jobs that a restored backup does not know.
    pub spared: SparedJobs,
    /// Samples of usage.
    pub usage: LiveUsage,
    began: Instant,
    stalls: Mutex<Stalls>,
    table: Mutex<SessionTable<CancellationToken>>,
}

impl Leadership {
    /// Starts a term now.
    pub fn new(term: u64, lease: LeaseTimes) -> Self {
        Self {
            term,
            ended: CancellationToken::new(),
            lease,
            fence_warnings: watch::Sender::default(),
            outdated_agents: Mutex::default(),
            spared: SparedJobs::default(),
            usage: LiveUsage::default(),
            began: Instant::now(),
            stalls: Mutex::default(),
            table: Mutex::new(SessionTable::new(lease, 0)),
        }
    }

    /// Starts a term with the lease times of the state, and respects leases that were granted under
    /// earlier settings.
    pub fn of_state(term: u64, state: &State, own: LeaseTimes) -> Self {
        let leadership = Self::new(term, state.lease_times(own));
        leadership.table.lock().honour(state.earlier_lease_ms());
        leadership
    }

    /// The attempts that are polled for progress.
    pub fn stalls(&self) -> MutexGuard<'_, Stalls> {
        self.stalls.lock()
    }

    /// Reads the sessions and leases, with the present time. No heartbeat is processed meanwhile.
    pub fn read<R>(&self, read: impl FnOnce(&SessionTable<CancellationToken>, u64) -> R) -> R {
        read(&self.table.lock(), self.now_ms())
    }

    /// Milliseconds since the term started. Never goes back.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// When `now_ms` will be `at_ms`.
    pub fn instant(&self, at_ms: u64) -> Instant {
        // A day is beyond any lease; it keeps the sum in range.
        self.began + Duration::from_millis(at_ms.min(self.now_ms().saturating_add(86_400_000)))
    }

    /// Sleeps until a time on the clock of this term, or forever if there is none.
    pub async fn sleep_until(&self, at_ms: Option<u64>) {
        match at_ms {
            Some(at_ms) => tokio::time::sleep_until(self.instant(at_ms).into()).await,
            None => std::future::pending().await,
        }
    }

    /// Whether this agent may represent its node. Call before [`Leadership::hello_received`].
    pub fn admit(&self, state: &State, hello: &Hello) -> Result<Ticket, Doubt> {
        let now_ms = self.now_ms();
        self.table.lock().admit(state, hello, now_ms)
    }

    /// Call before an agent's registration is proposed. The node counts as alive from then on, so
    /// its lease must not expire before its session starts.
    pub fn hello_received(&self, node: &str) {
        let now_ms = self.now_ms();
        self.table.lock().hello_received(node, now_ms);
    }

    /// See [`SessionTable::register`].
    pub fn register(&self, state: &State, ticket: &Ticket) -> Result<(), Superseded> {
        self.table.lock().register(state, ticket)
    }

    /// The proposed registration of the node has failed.
    pub fn cancel_registration(&self, node: &str) {
        self.table.lock().cancel_registration(node);
    }

    /// Starts the session `epoch` of a node with the agent `speaker`, which ends any older one. The
    /// token is cancelled when this session must end.
    pub fn open(
        &self,
        node: &str,
        speaker: &str,
        epoch: u64,
    ) -> Result<CancellationToken, Superseded> {
        let now_ms = self.now_ms();
        let ended = self.ended.child_token();
        let older = self
            .table
            .lock()
            .open(node, speaker, epoch, ended.clone(), now_ms)?;
        if let Some(older) = older {
            older.cancel();
        }
        Ok(ended)
    }

    /// Records that a majority confirmed the leadership in response to a request sent at `asked_ms`
    /// of [`Leadership::now_ms`].
    pub fn prove(&self, asked_ms: u64) {
        self.table.lock().prove(asked_ms);
    }

    /// Time between two confirmations of the leadership.
    pub fn proof_interval(&self) -> Duration {
        Duration::from_millis(self.table.lock().proof_interval_ms())
    }

    /// A heartbeat: renews the lease, if this member leads for certain.
    pub fn renew(&self, node: &str, epoch: u64) -> Result<Heard, Superseded> {
        if self.ended.is_cancelled() {
            return Err(Superseded);
        }
        let now_ms = self.now_ms();
        self.table.lock().renew(node, epoch, now_ms)
    }

    /// Records the witness report of a heartbeat that [`Leadership::renew`] has accepted.
    pub fn witnessed(&self, node: &str, report: Option<WitnessReport>) {
        let now_ms = self.now_ms();
        self.table.lock().witnessed(node, report, now_ms);
    }

    /// The session has ended. Without effect if a newer one has started.
    pub fn close(&self, node: &str, epoch: u64) {
        self.table.lock().close(node, epoch);
    }

    /// How many nodes have a session of this term.
    pub fn sessions(&self) -> usize {
        self.table.lock().count()
    }

    /// Whether the node has a session of this term.
    pub fn is_connected(&self, node: &str) -> bool {
        self.table.lock().is_connected(node)
    }

    /// Nodes whose tasks are dead by now. Their sessions, if any, end here: no heartbeat is
    /// acknowledged any more.
    pub fn expire_leases(&self, state: &State) -> Vec<LostNode> {
        let now_ms = self.now_ms();
        let mut table = self.table.lock();
        let (lost, ended) = table.expire_leases(state, now_ms);
        for session in ended {
            session.cancel();
        }
        lost
    }

    /// Declares a node's tasks dead and closes its session. Returns what to write to the log.
    pub fn write_off(&self, state: &State, node: &str) -> Result<Option<LostNode>, StillHeard> {
        let now_ms = self.now_ms();
        let (lost, session) = self.table.lock().write_off(state, node, now_ms)?;
        if let Some(session) = session {
            session.cancel();
        }
        Ok(lost)
    }

    /// A note about a node that only the leader knows.
    pub fn remark(&self, state: &State, node: &str) -> Option<Remark> {
        let now_ms = self.now_ms();
        self.table.lock().remark(state, node, now_ms)
    }

    /// Nodes that get no new work.
    pub fn unresponsive(&self, state: &State) -> BTreeSet<String> {
        let now_ms = self.now_ms();
        self.table.lock().unresponsive(state, now_ms)
    }

    /// When [`Leadership::expire_leases`] may next find something; `None` without nodes.
    pub fn next_check(&self, state: &State) -> Option<Instant> {
        let now_ms = self.now_ms();
        let at_ms = self.table.lock().next_check(state, now_ms);
        at_ms.map(|at_ms| self.instant(at_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leadership() -> Leadership {
        Leadership::new(
            1,
            LeaseTimes {
                lease_ms: 20_000,
                fence_ms: 10_000,
                heartbeat_ms: 2_000,
            },
        )
    }

    #[test]
    fn a_newer_session_ends_the_older_one() {
        let leadership = leadership();
        leadership.prove(0);
        let renewed = Ok(Heard::Renewed { was_silent: false });
        let old = leadership.open("nodes/n", "a", 5).unwrap();
        let new = leadership.open("nodes/n", "a", 9).unwrap();
        assert!(old.is_cancelled() && !new.is_cancelled());
        assert_eq!(leadership.renew("nodes/n", 5), Err(Superseded));
        assert_eq!(leadership.renew("nodes/n", 9), renewed);
        assert!(
            leadership.open("nodes/n", "a", 7).is_err(),
            "late registration"
        );
        leadership.close("nodes/n", 5);
        assert_eq!(leadership.renew("nodes/n", 9), renewed);
    }

    #[test]
    fn the_end_of_the_term_ends_all_sessions() {
        let leadership = leadership();
        let session = leadership.open("nodes/n", "a", 5).unwrap();
        leadership.ended.cancel();
        assert!(session.is_cancelled());
        assert_eq!(leadership.renew("nodes/n", 5), Err(Superseded));
    }
}
