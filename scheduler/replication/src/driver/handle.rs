//! The daemon's interface: starts a member and sends requests to its thread.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use crate::driver::inbox::{CompletedChange, Inbound, Inbox, ReportSink};
use crate::driver::status::{RunState, Status};
use crate::driver::timings::Timings;
use crate::driver::{self, Driver, PeerBatcher, describe};
use crate::engine::state_machine::{Applied, StateMachine};
use crate::engine::{Engine, SnapshotPolicy};
use crate::error::{
    ChangeError, FatalError, InboundError, ProposeError, REMOVED, ReadError, StartError,
    TransferError,
};
use crate::membership::Change;
use crate::node::{Node, NodeConfig, ReadPurpose};
use crate::options::Options;
use crate::store::{Disk, LogStore, Owner, SledDisk, owner};
use crate::transport::{Reports, Transport};

/// Starts members.
pub struct Replication;

impl Replication {
    /// Opens the data directory, rebuilds the state from snapshot and log, and starts the
    /// replication thread. Blocks on the disk while it reads; entries that were committed are
    /// applied by the thread.
    pub fn start<S: StateMachine>(
        options: Options,
        machine: S,
        transport: impl Transport,
    ) -> Result<Handle<S::Outcome>, StartError> {
        options.validate()?;
        let owner = Owner {
            cluster_id: options.cluster_id.clone(),
            member_id: options.member_id,
        };
        let data_dir = options.data_dir.clone();
        owner::check(&data_dir, &owner)?;
        let disk = SledDisk::open(&data_dir)?.journaled(true);
        let handle = Self::start_on(disk, options, machine, transport)?;
        if let Err(error) = owner::note(&data_dir, &owner) {
            tracing::warn!(%error, "cannot record the owner of {}", data_dir.display());
        }
        Ok(handle)
    }

    /// The same on a disk of the caller's choice; `data_dir` is not used.
    pub fn start_on<S: StateMachine, D: Disk>(
        disk: D,
        options: Options,
        mut machine: S,
        mut transport: impl Transport,
    ) -> Result<Handle<S::Outcome>, StartError> {
        options.validate()?;
        let owner = Owner {
            cluster_id: options.cluster_id.clone(),
            member_id: options.member_id,
        };
        let (store, mut stored) = LogStore::open(disk, &owner, &options.member_ids())?;
        stored.configure(&options.members);
        let raft_id = stored.raft_id;
        if let Some(info) = &stored.snapshot
            && let Some(bytes) = store.read_snapshot()?
        {
            let index = info.position.index;
            machine
                .restore(index, &bytes)
                .map_err(|why| StartError::Restore { index, why })?;
        }
        let alone = stored.conf_state.voters == [raft_id];
        let node = Node::new(node_config(&options, raft_id), stored)
            .map_err(|error| StartError::Consensus(error.to_string()))?;
        // All members count the same bytes; spread, so that they do not all take their snapshots at
        // the same moment.
        let spread = |after: u64| after.saturating_add(after / 8 * ((options.member_id + 3) % 4));
        let policy = SnapshotPolicy {
            after_log_bytes: spread(options.snapshot_after_log_bytes),
            retain_log_bytes: options.retain_log_bytes,
            after_applying: Duration::from_millis(spread(options.snapshot_after_applying_ms)),
        };
        let mut engine = Engine::new(node, store, machine, policy);
        if alone {
            engine.campaign();
        }

        let inbox = Arc::new(Inbox::new(options.limits.clone()));
        let weak: std::sync::Weak<dyn ReportSink> = Arc::downgrade(&inbox) as _;
        transport.start(Reports(weak));
        let releases = BTreeMap::from([(options.member_id, options.release.clone())]);
        let first = describe(options.member_id, &engine, &releases, RunState::Running);
        let (status, watcher) = watch::channel(first);
        let times = Arc::new(Timings::default());
        let driver = Driver {
            member_id: options.member_id,
            times: times.clone(),
            engine,
            inbox: inbox.clone(),
            outbox: PeerBatcher::new(transport),
            status,
            tick: Duration::from_millis(options.tick_ms),
            next_tick: Instant::now() + Duration::from_millis(options.tick_ms),
            transfer_timeout: Duration::from_millis(
                options.tick_ms * 3 * options.election_ticks as u64,
            ),
            releases,
            directory: Default::default(),
            published: 0,
            pending: Default::default(),
            failure: None,
        };
        std::thread::Builder::new()
            .name("replication".to_owned())
            .spawn(move || thread(driver))
            .map_err(StartError::Thread)?;
        Ok(Handle {
            shared: Arc::new(Shared {
                inbox,
                status: watcher,
                raft_id,
                times,
                max_command_bytes: options.limits.max_command_bytes,
            }),
        })
    }
}

fn node_config(options: &Options, raft_id: u64) -> NodeConfig {
    NodeConfig {
        id: raft_id,
        election_ticks: options.election_ticks,
        heartbeat_ticks: options.heartbeat_ticks,
        read_timeout_ticks: options.read_timeout_ms.div_ceil(options.tick_ms),
        max_log_bytes: options.max_log_bytes,
        limits: options.limits.clone(),
        jitter: None,
    }
}

/// Runs the driver, closes the disk, and only then reports the result, so that the directory can be
/// reopened as soon as the result is seen.
fn thread<S: StateMachine, D: Disk, T: Transport>(driver: Driver<S, D, T>) {
    let tick = driver.tick;
    let seat = Mutex::new(driver);
    let end = std::panic::catch_unwind(AssertUnwindSafe(|| driver::run(&seat, tick)));
    let driver = seat.into_inner().unwrap_or_else(PoisonError::into_inner);
    let end = match end {
        Ok(end) => end,
        Err(panic) => Err(FatalError::Bug(panic_text(panic.as_ref()))),
    };
    let run = match end {
        Ok(()) => RunState::Stopped,
        Err(FatalError::Removed) => {
            tracing::warn!("{REMOVED}");
            RunState::Removed
        }
        Err(error) => {
            tracing::error!(%error, "replication ended");
            RunState::Failed(error.to_string())
        }
    };
    let last = driver.describe(run);
    let inbox = driver.inbox.clone();
    let status = driver.status.clone();
    inbox.close();
    drop(driver);
    // Requests that arrived just before the queue closed.
    inbox.take(&mut Default::default(), Instant::now());
    status.send_replace(last);
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else {
        "a panic without a message".to_owned()
    }
}

struct Shared<O: Send + 'static> {
    inbox: Arc<Inbox<O>>,
    status: watch::Receiver<Status>,
    raft_id: u64,
    times: Arc<Timings>,
    max_command_bytes: usize,
}

impl<O: Send + 'static> Drop for Shared<O> {
    fn drop(&mut self) {
        self.inbox.close();
    }
}

/// Talks to a member's replication thread; clones share it, and the thread stops when the last one
/// is dropped.
pub struct Handle<O: Send + 'static> {
    shared: Arc<Shared<O>>,
}

impl<O: Send + 'static> Clone for Handle<O> {
    fn clone(&self) -> Self {
        Handle {
            shared: self.shared.clone(),
        }
    }
}

impl<O: Send + 'static> Handle<O> {
    /// Proposes a command; resolves once it is on a majority's disks and applied here. Dropping the
    /// future does not take the command back.
    pub async fn propose(&self, command: Vec<u8>) -> Result<Applied<O>, ProposeError> {
        let (bytes, limit) = (command.len(), self.shared.max_command_bytes);
        if bytes == 0 || bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        let (reply, answer) = oneshot::channel();
        self.shared.inbox.propose(command, reply)?;
        answer.await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Resolves once this member is known to have led after the call started and has applied
    /// everything that was committed then: reading the state after it is linearizable. Gives the
    /// index that was confirmed.
    pub async fn read_barrier(&self) -> Result<u64, ReadError> {
        self.ask(ReadPurpose::State).await
    }

    /// Resolves once this member is known to have led after the call started, however much there is
    /// to write or to apply.
    pub async fn prove_leadership(&self) -> Result<(), ReadError> {
        self.ask(ReadPurpose::Leadership).await.map(drop)
    }

    async fn ask(&self, question: ReadPurpose) -> Result<u64, ReadError> {
        let (reply, answer) = oneshot::channel();
        self.shared.inbox.read(reply, question)?;
        answer.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Subscribes to the member's status.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.shared.status.clone()
    }

    /// Timing metrics of the replication thread.
    pub fn times(&self) -> &Timings {
        &self.shared.times
    }

    /// Transfers the leadership to `to`, or else to the most up-to-date member, before a planned
    /// stop. Resolves once this member is a follower.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<(), TransferError> {
        let (reply, answer) = oneshot::channel();
        self.shared.inbox.transfer(to, reply)?;
        answer.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Changes the membership, and resolves when that is done. An added member then catches up and
    /// becomes a voter automatically, as [`Status::members`] shows.
    pub async fn change(&self, change: Change) -> Result<CompletedChange, ChangeError> {
        self.shared.inbox.put_change(change).await
    }

    /// Takes one message from a peer; waits while too much is queued.
    pub async fn step(&self, from: u64, message: Vec<u8>) -> Result<(), InboundError> {
        self.inbound().messages(from, vec![message.into()]).await
    }

    /// A handle for peer input that is not generic over the outcome type.
    pub fn inbound(&self) -> Inbound {
        let (shared, inbox) = (&self.shared, self.shared.inbox.clone());
        Inbound::new(inbox, shared.status.clone(), shared.raft_id)
    }

    /// Resolves when replication has ended and its disk is free again: `None` after
    /// [`Handle::stop`], else why.
    pub async fn ended(&self) -> Option<String> {
        match self.end().await {
            RunState::Running | RunState::Stopped => None,
            RunState::Removed => Some(REMOVED.to_owned()),
            RunState::Failed(why) => Some(why),
        }
    }

    /// Like [`Handle::ended`], but returns the final state.
    pub async fn end(&self) -> RunState {
        let mut status = self.shared.status.clone();
        loop {
            match &status.borrow_and_update().run {
                RunState::Running => {}
                end => return end.clone(),
            }
            if status.changed().await.is_err() {
                return RunState::Failed("the replication thread has stopped".to_owned());
            }
        }
    }

    /// Closes all incoming peer streams and rejects new ones, so that a gRPC server can shut down
    /// gracefully. Transfer the leadership first, and stop the member soon afterwards.
    pub fn hang_up_peers(&self) {
        self.shared.inbox.hang_up();
    }

    /// Stops the thread and waits until the data directory is free. Proposals on their way end as
    /// stopped. A leader should hand over first: [`Handle::transfer_leadership`].
    pub async fn stop(self) {
        self.shared.inbox.close();
        self.ended().await;
    }
}
