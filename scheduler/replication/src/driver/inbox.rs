//! The bounded queue into the replication thread.
//!
//! Callers never wait for the thread to be idle. The thread takes all queued input with one swap
//! under the lock, which implements group commit, and is woken only if it is asleep. Proposals and
//! reads above the limits are refused. Peer messages above the limit block their sender, which
//! slows down the peer's stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot, watch};

use crate::driver::status::Status;
use crate::engine::snapshot_encoder::Encoded;
use crate::engine::state_machine::Applied;
use crate::error::{ChangeError, InboundError, ProposeError, ReadError, TransferError};
use crate::membership::{Change, Roster};
use crate::node::ReadPurpose;
use crate::options::{Limits, Release};

/// Queue limit for membership changes. Only one runs at a time, and the others are rejected.
const MAX_QUEUED_CHANGES: usize = 64;

pub(crate) type ProposeReply<O> = oneshot::Sender<Result<Applied<O>, ProposeError>>;
pub(crate) type ReadReply = oneshot::Sender<Result<u64, ReadError>>;
pub(crate) type TransferReply = oneshot::Sender<Result<(), TransferError>>;

pub(crate) type SnapshotReply = oneshot::Sender<Result<(), InboundError>>;

pub(crate) type ChangeReply = oneshot::Sender<Result<CompletedChange, ChangeError>>;

/// A change of the membership that has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletedChange {
    /// The Raft ID of the new member, if the change added one.
    pub raft_id: Option<u64>,
    /// The current members.
    pub roster: Roster,
}

/// Input from a peer, which is processed in order.
pub(crate) enum PeerInput {
    /// The peer's own address.
    Introduction {
        from: u64,
        address: String,
    },
    Messages {
        from: u64,
        messages: Vec<Bytes>,
    },
    /// The peer's release, sent at the start of a stream.
    Release {
        from: u64,
        release: Release,
    },
    Snapshot {
        from: u64,
        message: Bytes,
        data: Bytes,
        reply: SnapshotReply,
    },
}

/// All input that was queued since the last turn.
pub(crate) struct Batch<O> {
    pub(crate) proposals: Vec<(ProposeReply<O>, Vec<u8>)>,
    pub(crate) reads: Vec<(ReadReply, ReadPurpose)>,
    pub(crate) peer: Vec<PeerInput>,
    pub(crate) unreachable: BTreeSet<u64>,
    pub(crate) gone: BTreeSet<u64>,
    pub(crate) snapshots: BTreeMap<u64, bool>,
    pub(crate) transfers: Vec<(Option<u64>, TransferReply)>,
    pub(crate) encoded: Option<Encoded>,
    pub(crate) changes: Vec<(Change, ChangeReply)>,
    /// A peer says that this member was removed.
    pub(crate) removed: bool,
}

impl<O> Default for Batch<O> {
    fn default() -> Self {
        Batch {
            proposals: Vec::new(),
            reads: Vec::new(),
            peer: Vec::new(),
            unreachable: BTreeSet::new(),
            gone: BTreeSet::new(),
            snapshots: BTreeMap::new(),
            transfers: Vec::new(),
            encoded: None,
            changes: Vec::new(),
            removed: false,
        }
    }
}

impl<O> Batch<O> {
    fn is_empty(&self) -> bool {
        self.proposals.is_empty()
            && self.reads.is_empty()
            && self.peer.is_empty()
            && self.unreachable.is_empty()
            && self.gone.is_empty()
            && self.snapshots.is_empty()
            && self.transfers.is_empty()
            && self.encoded.is_none()
            && self.changes.is_empty()
            && !self.removed
    }
}

struct State<O> {
    batch: Batch<O>,
    proposal_bytes: usize,
    peer_bytes: usize,
    /// The thread waits on the condition variable.
    asleep: bool,
    /// A sender is waiting for room.
    crowded: bool,
    closed: bool,
}

pub(crate) struct Inbox<O> {
    state: Mutex<State<O>>,
    wake: Condvar,
    room: Notify,
    /// Set to true to end the peers' streams.
    hung_up: watch::Sender<bool>,
    limits: Limits,
}

impl<O> Inbox<O> {
    pub(crate) fn new(limits: Limits) -> Self {
        Inbox {
            state: Mutex::new(State {
                batch: Batch::default(),
                proposal_bytes: 0,
                peer_bytes: 0,
                asleep: false,
                crowded: false,
                closed: false,
            }),
            wake: Condvar::new(),
            room: Notify::new(),
            hung_up: watch::Sender::new(false),
            limits,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<O>> {
        // The state is consistent between any two statements that could panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self, state: MutexGuard<'_, State<O>>) {
        let asleep = state.asleep;
        drop(state);
        if asleep {
            self.wake.notify_one();
        }
    }

    /// Takes all queued input, waiting for some until `deadline`. Returns false if the queue is
    /// closed.
    pub(crate) fn take(&self, into: &mut Batch<O>, deadline: Instant) -> bool {
        let mut state = self.lock();
        while state.batch.is_empty() && !state.closed {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            state.asleep = true;
            state = self.sleep(state, left);
            state.asleep = false;
        }
        std::mem::swap(&mut state.batch, into);
        state.proposal_bytes = 0;
        state.peer_bytes = 0;
        let crowded = std::mem::take(&mut state.crowded);
        let open = !state.closed;
        drop(state);
        if crowded {
            self.room.notify_waiters();
        }
        open
    }

    fn sleep<'a>(
        &'a self,
        state: MutexGuard<'a, State<O>>,
        left: Duration,
    ) -> MutexGuard<'a, State<O>> {
        match self.wake.wait_timeout(state, left) {
            Ok((state, _)) => state,
            Err(poisoned) => poisoned.into_inner().0,
        }
    }

    /// Rejects further input. The thread drops what is still queued.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        self.wake(state);
        self.room.notify_waiters();
        self.hang_up();
    }

    /// Ends the peers' streams and lets no new ones begin.
    pub(crate) fn hang_up(&self) {
        self.hung_up.send_replace(true);
    }

    pub(crate) fn propose(
        &self,
        command: Vec<u8>,
        reply: ProposeReply<O>,
    ) -> Result<(), ProposeError> {
        let mut state = self.lock();
        if state.closed {
            return Err(ProposeError::Stopped);
        }
        let bytes = state.proposal_bytes + command.len();
        if state.batch.proposals.len() >= self.limits.max_queued_proposals
            || bytes > self.limits.max_queued_proposal_bytes
        {
            return Err(ProposeError::Overloaded);
        }
        state.proposal_bytes = bytes;
        state.batch.proposals.push((reply, command));
        self.wake(state);
        Ok(())
    }

    pub(crate) fn read(&self, reply: ReadReply, question: ReadPurpose) -> Result<(), ReadError> {
        let mut state = self.lock();
        if state.closed {
            return Err(ReadError::Stopped);
        }
        if state.batch.reads.len() >= self.limits.max_queued_reads {
            return Err(ReadError::Overloaded);
        }
        state.batch.reads.push((reply, question));
        self.wake(state);
        Ok(())
    }

    pub(crate) fn transfer(
        &self,
        to: Option<u64>,
        reply: TransferReply,
    ) -> Result<(), TransferError> {
        let mut state = self.lock();
        if state.closed {
            return Err(TransferError::Stopped);
        }
        state.batch.transfers.push((to, reply));
        self.wake(state);
        Ok(())
    }

    pub(crate) fn encoded(&self, encoded: Encoded) {
        let mut state = self.lock();
        if !state.closed {
            state.batch.encoded = Some(encoded);
            self.wake(state);
        }
    }

    pub(crate) async fn put_change(&self, change: Change) -> Result<CompletedChange, ChangeError> {
        let (reply, answer) = oneshot::channel();
        {
            let mut state = self.lock();
            if state.closed {
                return Err(ChangeError::Stopped);
            }
            if state.batch.changes.len() >= MAX_QUEUED_CHANGES {
                return Err(ChangeError::UnderWay);
            }
            state.batch.changes.push((change, reply));
            self.wake(state);
        }
        answer.await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Queues input from a peer, and waits while the queue is full. Snapshot data is already in
    /// memory and is not counted.
    pub(crate) async fn peer(&self, input: PeerInput) -> Result<(), InboundError> {
        let bytes = match &input {
            PeerInput::Messages { messages, .. } => messages.iter().map(Bytes::len).sum(),
            PeerInput::Release { release, .. } => release.version.len(),
            PeerInput::Snapshot { message, .. } => message.len(),
            PeerInput::Introduction { address, .. } => address.len(),
        };
        loop {
            let room = self.room.notified();
            tokio::pin!(room);
            {
                let mut state = self.lock();
                if state.closed {
                    return Err(InboundError::Stopped);
                }
                // Anything fits into an empty queue.
                if state.peer_bytes == 0
                    || state.peer_bytes + bytes <= self.limits.max_queued_peer_bytes
                {
                    state.peer_bytes += bytes;
                    state.batch.peer.push(input);
                    self.wake(state);
                    return Ok(());
                }
                state.crowded = true;
                // Registered under the lock, so that the thread's notice cannot be missed.
                room.as_mut().enable();
            }
            room.await;
        }
    }
}

/// What a transport reports back.
pub(crate) trait ReportSink: Send + Sync {
    fn unreachable(&self, peer: u64);
    fn gone(&self, peer: u64);
    fn snapshot(&self, peer: u64, arrived: bool);
    fn removed(&self);
}

impl<O: Send> ReportSink for Inbox<O> {
    fn unreachable(&self, peer: u64) {
        let mut state = self.lock();
        if state.batch.unreachable.insert(peer) {
            self.wake(state);
        }
    }

    fn gone(&self, peer: u64) {
        let mut state = self.lock();
        state.batch.gone.insert(peer);
        self.wake(state);
    }

    fn snapshot(&self, peer: u64, arrived: bool) {
        let mut state = self.lock();
        state.batch.snapshots.insert(peer, arrived);
        self.wake(state);
    }

    fn removed(&self) {
        let mut state = self.lock();
        state.batch.removed = true;
        self.wake(state);
    }
}

/// The peer server's interface to the queue.
#[tonic::async_trait]
pub(crate) trait PeerSink: Send + Sync {
    async fn put(&self, input: PeerInput) -> Result<(), InboundError>;
    async fn change(&self, change: Change) -> Result<CompletedChange, ChangeError>;
    fn hung_up(&self) -> watch::Receiver<bool>;
}

#[tonic::async_trait]
impl<O: Send> PeerSink for Inbox<O> {
    async fn put(&self, input: PeerInput) -> Result<(), InboundError> {
        self.peer(input).await
    }

    async fn change(&self, change: Change) -> Result<CompletedChange, ChangeError> {
        self.put_change(change).await
    }

    fn hung_up(&self) -> watch::Receiver<bool> {
        self.hung_up.subscribe()
    }
}

/// Passes input from peers to the replication thread.
#[derive(Clone)]
pub struct Inbound {
    sink: Arc<dyn PeerSink>,
    status: watch::Receiver<Status>,
    raft_id: u64,
    max_snapshot_bytes: u64,
}

impl Inbound {
    pub(crate) fn new<O: Send + 'static>(
        inbox: Arc<Inbox<O>>,
        status: watch::Receiver<Status>,
        raft_id: u64,
    ) -> Self {
        Inbound {
            max_snapshot_bytes: inbox.limits.max_snapshot_bytes,
            sink: inbox,
            status,
            raft_id,
        }
    }

    /// Takes messages from a peer, in order; waits while too much is queued.
    pub async fn messages(&self, from: u64, messages: Vec<Bytes>) -> Result<(), InboundError> {
        self.sink.put(PeerInput::Messages { from, messages }).await
    }

    /// Records a peer's release.
    pub async fn release(&self, from: u64, release: Release) -> Result<(), InboundError> {
        self.sink.put(PeerInput::Release { from, release }).await
    }

    /// This member's raft id.
    pub fn raft_id(&self) -> u64 {
        self.raft_id
    }

    /// Subscribes to this member's status.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Records a peer's address.
    pub async fn introduction(&self, from: u64, address: String) -> Result<(), InboundError> {
        let input = PeerInput::Introduction { from, address };
        self.sink.put(input).await
    }

    /// Changes the membership: [`crate::Handle::change`].
    pub async fn change(&self, change: Change) -> Result<CompletedChange, ChangeError> {
        self.sink.change(change).await
    }

    /// Takes a whole snapshot from a peer; resolves when it is on the disk, or was not needed any
    /// more.
    pub async fn snapshot(
        &self,
        from: u64,
        message: Bytes,
        data: Bytes,
    ) -> Result<(), InboundError> {
        self.check_snapshot_size(data.len() as u64)?;
        let (reply, answer) = oneshot::channel();
        self.sink
            .put(PeerInput::Snapshot {
                from,
                message,
                data,
                reply,
            })
            .await?;
        answer.await.unwrap_or(Err(InboundError::Stopped))
    }

    /// Resolves when the peers' streams must end: [`crate::Handle::hang_up_peers`], or the end of
    /// replication.
    pub async fn hung_up(&self) {
        let mut hung_up = self.sink.hung_up();
        // An error means that the member is gone.
        let _ = hung_up.wait_for(|hung_up| *hung_up).await;
    }

    /// Fails if a snapshot of this size exceeds the limit.
    pub fn check_snapshot_size(&self, bytes: u64) -> Result<(), InboundError> {
        let limit = self.max_snapshot_bytes;
        if bytes <= limit {
            Ok(())
        } else {
            Err(InboundError::TooLarge { bytes, limit })
        }
    }
}

impl std::fmt::Debug for Inbound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbound").finish_non_exhaustive()
    }
}
