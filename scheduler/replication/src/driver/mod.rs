//! The replication thread: the clock, the queue and the transport around an [`Engine`].
//!
//! In each turn the thread takes all queued input, processes it and responds, with one write and
//! one sync regardless of the amount of input. It sleeps only when it has no work, and it makes no
//! decisions. Snapshots are encoded on a separate thread.
//!
//! A disk can hang, and a command can be slow. The thread therefore releases its lock (its *seat*)
//! while it runs a [`crate::Job`]. If a tick is due before the job finishes, a standby thread
//! briefly takes the lock, ticks, and exchanges messages with the peers, so that a busy member is
//! never mistaken for a dead one. Usually the job finishes in time, and the standby thread only
//! reads the clock.

pub(crate) mod handle;
pub(crate) mod inbox;
pub(crate) mod status;
pub(crate) mod timings;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::watch;

use crate::driver::inbox::{
    Batch, ChangeReply, CompletedChange, Inbox, PeerInput, ProposeReply, ReadReply, SnapshotReply,
    TransferReply,
};
use crate::driver::status::{RunState, Status};
use crate::driver::timings::Timings;
use crate::engine::job::{Job, JobResult};
use crate::engine::snapshot_encoder::EncodeJob;
use crate::engine::state_machine::StateMachine;
use crate::engine::{Engine, Outbox};
use crate::error::{ChangeError, FatalError, InboundError, ReadError, TransferError};
use crate::failpoint::reach;
use crate::membership::member_of;
use crate::node::{ChangeInProgress, Role, StepError};
use crate::options::Release;
use crate::store::{Disk, SnapshotSource};
use crate::transport::Transport;
use crate::transport::peer_directory::PeerDirectory;

/// An engine whose tokens are the driver's reply channels.
pub(crate) type DriverEngine<S, D> =
    Engine<S, D, ProposeReply<<S as StateMachine>::Outcome>, ReadReply>;

struct PendingTransfer {
    to: u64,
    deadline: Instant,
    reply: TransferReply,
}

struct PendingChange {
    changing: ChangeInProgress,
    reply: ChangeReply,
}

/// Requests that wait for an event in the group.
#[derive(Default)]
pub(crate) struct Pending {
    transfers: Vec<PendingTransfer>,
    changes: Vec<PendingChange>,
    /// Replies that wait until a peer's snapshot is on disk, each with the result of its
    /// announcement.
    snapshots: Vec<(SnapshotReply, Result<(), InboundError>)>,
}

/// The state of the thread that currently drives the engine.
pub(crate) struct Driver<S: StateMachine, D: Disk, T> {
    pub(crate) member_id: u64,
    pub(crate) times: Arc<Timings>,
    pub(crate) engine: DriverEngine<S, D>,
    pub(crate) inbox: Arc<Inbox<S::Outcome>>,
    pub(crate) outbox: PeerBatcher<T>,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) tick: Duration,
    pub(crate) next_tick: Instant,
    /// How long a transfer of leadership may take.
    pub(crate) transfer_timeout: Duration,
    /// The release that each member last reported.
    pub(crate) releases: BTreeMap<u64, Release>,
    pub(crate) directory: PeerDirectory,
    /// The roster version in the published status.
    pub(crate) published: u64,
    pub(crate) pending: Pending,
    /// A fatal error from the standby thread, with which the replication thread must exit.
    pub(crate) failure: Option<FatalError>,
}

type DriverLock<S, D, T> = Mutex<Driver<S, D, T>>;

/// Runs until the queue is closed or something fatal happens.
pub(crate) fn run<S: StateMachine, D: Disk, T: Transport>(
    seat: &DriverLock<S, D, T>,
    tick: Duration,
) -> Result<(), FatalError> {
    thread::scope(|scope| {
        let (end, ended) = mpsc::channel();
        thread::Builder::new()
            .name("replication-2".to_owned())
            .spawn_scoped(scope, move || stand_in(seat, tick, &ended))
            .map_err(|error| FatalError::Bug(format!("cannot start a thread: {error}")))?;
        let result = work(seat);
        drop(end);
        result
    })
}

fn work<S: StateMachine, D: Disk, T: Transport>(
    seat: &DriverLock<S, D, T>,
) -> Result<(), FatalError> {
    let mut driver = sit_down(seat)?;
    driver.introduce();
    let mut busy = true;
    loop {
        let deadline = if busy {
            Instant::now()
        } else {
            driver.next_tick
        };
        if !driver.serve(deadline)? {
            driver.abandon();
            return Ok(());
        }
        busy = false;
        while let Some(job) = driver.take_job() {
            let (upkeep, applies) = (job.is_upkeep(), job.applies());
            drop(driver);
            let begun = Instant::now();
            let done = job.run();
            let took = begun.elapsed();
            let done = done.in_time(took);
            driver = sit_down(seat)?;
            if applies {
                driver.times.applies.observe(took);
            } else if !upkeep {
                driver.times.writes.observe(took);
            }
            driver.finish(done)?;
            if upkeep || Instant::now() >= driver.next_tick {
                busy = true;
                break;
            }
        }
    }
}

/// Handles each tick at which no other thread drives the engine.
fn stand_in<S: StateMachine, D: Disk, T: Transport>(
    seat: &DriverLock<S, D, T>,
    tick: Duration,
    ended: &mpsc::Receiver<()>,
) {
    while ended.recv_timeout(tick) == Err(mpsc::RecvTimeoutError::Timeout) {
        let mut driver = match seat.try_lock() {
            Ok(driver) => driver,
            Err(TryLockError::WouldBlock) => continue,
            Err(TryLockError::Poisoned(_)) => return,
        };
        let now = Instant::now();
        if driver.failure.is_none() && now >= driver.next_tick {
            // The replication thread handles a closed queue.
            driver.failure = driver.serve(now).err();
        }
    }
}

fn sit_down<S: StateMachine, D: Disk, T: Transport>(
    seat: &DriverLock<S, D, T>,
) -> Result<MutexGuard<'_, Driver<S, D, T>>, FatalError> {
    let mut driver = seat
        .lock()
        .map_err(|_| FatalError::Bug("the standby replication thread panicked".to_owned()))?;
    match driver.failure.take() {
        Some(failure) => Err(failure),
        None => Ok(driver),
    }
}

impl<S: StateMachine, D: Disk, T: Transport> Driver<S, D, T> {
    /// Takes queued input, waiting for some until `deadline`, and does the work that does not
    /// block. Returns false if the queue is closed.
    fn serve(&mut self, deadline: Instant) -> Result<bool, FatalError> {
        let mut batch = Batch::default();
        if !self.inbox.take(&mut batch, deadline) {
            return Ok(false);
        }
        self.feed(batch)?;
        let now = Instant::now();
        let ticked = now >= self.next_tick;
        if ticked {
            self.engine.tick();
            self.next_tick += self.tick;
            if self.next_tick < now {
                // This member was stalled. Skip the missed ticks, which say nothing about its
                // peers.
                self.next_tick = now + self.tick;
            }
        }
        let looked = self.engine.look(&mut self.outbox);
        self.conclude(looked, ticked)?;
        Ok(true)
    }

    fn take_job(&mut self) -> Option<Job<S, D, ProposeReply<S::Outcome>>> {
        let job = self.engine.take_job(&mut self.outbox);
        if let Some(job) = self.engine.take_encode_job() {
            self.encode(job);
        }
        job
    }

    fn finish(
        &mut self,
        done: JobResult<S, D, ProposeReply<S::Outcome>>,
    ) -> Result<(), FatalError> {
        let finished = self.engine.finish(done, &mut self.outbox);
        self.conclude(finished, false)
    }

    /// Publishes the result.
    fn conclude(&mut self, looked: Result<(), FatalError>, ticked: bool) -> Result<(), FatalError> {
        if let Err(error) = looked {
            // The caller who removed this member is waiting for a response.
            self.settle_changes();
            return Err(error);
        }
        self.answer()?;
        self.settle_transfers();
        self.settle_changes();
        self.introduce();
        self.publish(ticked);
        Ok(())
    }

    /// Passes queued input to the engine. Peer messages go first, because they may affect the
    /// proposals.
    fn feed(&mut self, batch: Batch<S::Outcome>) -> Result<(), FatalError> {
        if batch.removed {
            self.engine.told_removed();
        }
        for peer in batch.unreachable {
            self.engine.report_unreachable(peer);
        }
        for peer in batch.gone {
            self.engine.report_gone(peer);
        }
        for (peer, arrived) in batch.snapshots {
            self.engine.report_snapshot(peer, arrived);
        }
        if let Some(encoded) = batch.encoded {
            self.engine.encoded(encoded);
        }
        for input in batch.peer {
            match input {
                PeerInput::Messages { from, messages } => {
                    for message in messages {
                        // Refused messages are logged; no one waits for an answer to them.
                        let _ = tolerate(self.engine.step(from, &message))?;
                    }
                }
                PeerInput::Release { from, release } => {
                    self.releases.insert(member_of(from), release);
                }
                PeerInput::Snapshot {
                    from,
                    message,
                    data,
                    reply,
                } => {
                    let taken = tolerate(self.engine.step_snapshot(from, &message, data))?;
                    self.pending.snapshots.push((reply, taken));
                }
                PeerInput::Introduction { from, address } => {
                    self.directory.introduce(self.engine.node(), from, &address);
                }
            }
        }
        if !batch.proposals.is_empty() {
            self.engine.propose(batch.proposals);
        }
        for (reply, question) in batch.reads {
            self.engine.read(reply, question);
        }
        for (to, reply) in batch.transfers {
            match self.engine.transfer(to) {
                Ok(to) => self.pending.transfers.push(PendingTransfer {
                    to,
                    deadline: Instant::now() + self.transfer_timeout,
                    reply,
                }),
                Err(error) => {
                    let _ = reply.send(Err(error));
                }
            }
        }
        for (change, reply) in batch.changes {
            match self.engine.change(&change) {
                Ok(changing) => self.pending.changes.push(PendingChange { changing, reply }),
                Err(error) => {
                    let _ = reply.send(Err(error));
                }
            }
        }
        Ok(())
    }

    /// Encodes a snapshot on a new thread. After a failure, the next snapshot takes its place.
    fn encode(&self, job: EncodeJob) {
        let index = job.position().index;
        let inbox = Arc::downgrade(&self.inbox);
        let spawned = std::thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn(move || {
                let begun = Instant::now();
                let encoded = job.run().in_time(begun.elapsed());
                if let Some(inbox) = inbox.upgrade() {
                    inbox.encoded(encoded);
                }
            });
        if let Err(error) = spawned {
            tracing::error!(index, %error, "cannot start a thread to encode a snapshot");
        }
    }

    /// Tells the transport of changed members.
    fn introduce(&mut self) {
        let node = self.engine.node();
        let Some(peers) = self.directory.changed(node) else {
            return;
        };
        let own = node.raft_id();
        let address = node.roster().get(own).map_or("", |peer| &peer.address);
        self.outbox.transport.connect(own, address, &peers);
    }

    /// Sends results to the callers that are still waiting.
    fn answer(&mut self) -> Result<(), FatalError> {
        let results = self.engine.take_results();
        if !results.proposals.is_empty() {
            reach("answer")?;
        }
        for (reply, result) in results.proposals {
            let _ = reply.send(result);
        }
        for (reply, result) in results.reads {
            let _ = reply.send(result);
        }
        if !self.engine.is_receiving() {
            for (reply, taken) in self.pending.snapshots.drain(..) {
                let _ = reply.send(taken);
            }
        }
        Ok(())
    }

    fn settle_transfers(&mut self) {
        let transfers = &mut self.pending.transfers;
        if transfers.is_empty() {
            return;
        }
        let now = Instant::now();
        let leads = self.engine.node().is_leader();
        let mut late = false;
        for transfer in transfers.extract_if(.., |transfer| !leads || transfer.deadline <= now) {
            late |= leads;
            let result = if leads {
                Err(TransferError::TimedOut { to: transfer.to })
            } else {
                Ok(())
            };
            let _ = transfer.reply.send(result);
        }
        if late {
            self.engine.abort_transfer();
        }
        // A new member ignores the transfer until it has applied its own promotion, so ask again.
        if let Some(transfer) = transfers.first()
            && !self.engine.node().is_transferring()
        {
            let _ = self.engine.transfer(Some(transfer.to));
        }
    }

    fn settle_changes(&mut self) {
        let node = self.engine.node();
        let mut waiting = Vec::new();
        for change in self.pending.changes.drain(..) {
            let Some(result) = node.change_result(&change.changing) else {
                waiting.push(change);
                continue;
            };
            let changed = result.map(|()| CompletedChange {
                raft_id: change.changing.born,
                roster: node.roster().clone(),
            });
            // The caller may have disconnected.
            let _ = change.reply.send(changed);
        }
        self.pending.changes = waiting;
    }

    fn abandon(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        // Dropping a proposal's reply tells its waiter that replication stopped.
        let (_, reads) = self.engine.abandon();
        for reply in reads {
            let _ = reply.send(Err(ReadError::Stopped));
        }
        for change in pending.changes {
            let _ = change.reply.send(Err(ChangeError::Stopped));
        }
        for transfer in pending.transfers {
            let _ = transfer.reply.send(Err(TransferError::Stopped));
        }
    }

    fn publish(&mut self, ticked: bool) {
        let node = self.engine.node();
        let changed = {
            let known = self.status.borrow();
            let urgent = known.role != node.role()
                || known.term != node.term()
                || known.leader != node.leader()
                || known.ready != node.is_ready()
                || self.published != node.roster_version();
            // Other changes serve only display and metrics, and do not justify waking watchers at
            // every commit.
            urgent || ticked
        };
        if !changed {
            return;
        }
        self.published = self.engine.node().roster_version();
        let status = self.describe(RunState::Running);
        self.status.send_if_modified(|known| {
            let changed = *known != status;
            *known = status;
            changed
        });
    }

    pub(crate) fn describe(&self, run: RunState) -> Status {
        describe(self.member_id, &self.engine, &self.releases, run)
    }
}

/// The status of an engine.
pub(crate) fn describe<S: StateMachine, D: Disk>(
    member_id: u64,
    engine: &DriverEngine<S, D>,
    releases: &BTreeMap<u64, Release>,
    run: RunState,
) -> Status {
    let node = engine.node();
    let running = run == RunState::Running;
    Status {
        member_id,
        raft_id: node.raft_id(),
        role: if running { node.role() } else { Role::Follower },
        term: node.term(),
        leader: node.leader(),
        ready: running && node.is_ready(),
        applied: node.applied_index(),
        committed: node.committed_index(),
        last_index: node.last_index(),
        first_index: node.first_index(),
        snapshot_index: node.snapshot_index(),
        members: node.members(),
        releases: releases.clone(),
        log_bytes: node.log_bytes(),
        disk_bytes: engine.disk_bytes(),
        run,
    }
}

/// Logs a rejected message. Only a fatal error ends the thread.
fn tolerate(stepped: Result<(), StepError>) -> Result<Result<(), InboundError>, FatalError> {
    match stepped {
        Ok(()) => Ok(Ok(())),
        Err(StepError::Fatal(error)) => Err(error),
        Err(StepError::Refused(error)) => {
            tracing::warn!(%error, "refused a message from a peer");
            Ok(Err(error))
        }
    }
}

/// Groups messages by peer, so that each peer gets one batch per turn.
pub(crate) struct PeerBatcher<T> {
    pub(crate) transport: T,
    groups: Vec<(u64, Vec<Bytes>)>,
}

impl<T> PeerBatcher<T> {
    pub(crate) fn new(transport: T) -> Self {
        PeerBatcher {
            transport,
            groups: Vec::new(),
        }
    }
}

impl<T: Transport> Outbox for PeerBatcher<T> {
    fn message(&mut self, to: u64, message: Bytes) {
        match self.groups.iter_mut().find(|(peer, _)| *peer == to) {
            Some((_, messages)) => messages.push(message),
            None => self.groups.push((to, vec![message])),
        }
    }

    fn snapshot(&mut self, to: u64, message: Bytes, source: SnapshotSource) {
        self.transport.send_snapshot(to, message, source);
    }

    fn flush(&mut self) {
        for (to, messages) in self.groups.drain(..) {
            self.transport.send(to, messages);
        }
    }
}
