//! A scheduler: the production engine on a faulty disk, turned as the daemon's replication thread
//! turns it.
//!
//! What the thread and the transport do around [`Engine`] is done here with events. What the leader
//! does by itself is in [`crate::duties`].

mod turn;

use std::sync::{Arc, PoisonError, RwLockReadGuard};
use std::time::Duration;

use prost::Message as _;
use prost_types::Timestamp;
use trainyard_core::State;
use trainyard_core::clocks::onwards;
use trainyard_core::levels::{self, Level};
use trainyard_replication::engine::{Engine, SnapshotPolicy};
use trainyard_replication::node::{Node, NodeConfig};
use trainyard_replication::store::{DurableImage, LogStore, MemoryDisk, Owner};
use trainyard_replication::{Encoded, FatalError, Limits, StartError, StoreError, member_of};
use trainyard_scheduler::replica::changes::Changes;
use trainyard_scheduler::replica::state_machine::{Machine, SharedState};
use trainyard_store::v1::command::Kind;

use crate::call::Call;
use crate::clock::{Clock, MS, Nanos};
use crate::duties::Duties;
use crate::env::Env;
use crate::event::{Event, Packet};
use crate::group::Seat;
use crate::peers;
use crate::peers::{Peers, founders};
use crate::place::Place;
use crate::witness::Watched;
use crate::work::{Reader, Waiter};

/// Length of a tick.
pub(crate) const TICK: Nanos = 50 * MS;
const ELECTION_TICKS: usize = 10;

/// Where a crash hits a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doom {
    /// Between the write and its sync.
    BeforeSync,
    /// After the sync, when so many messages were sent.
    AfterMessages(usize),
    /// Between the messages and the answers.
    BeforeAnswers,
    /// When it has just entered a new term as a follower, most often by a vote.
    AtNewTerm,
    /// It has entered one, and dies once it has written and told that: a vote leaves only then.
    AfterVote,
}

type SimEngine = Engine<Watched, MemoryDisk, Waiter, Reader>;
/// What gathers between two turns.
#[derive(Default)]
struct Inbox {
    peers: Vec<(u64, Packet)>,
    unreachable: Vec<u64>,
    proposals: Vec<(Waiter, Vec<u8>)>,
    reads: Vec<Reader>,
    encoded: Vec<Encoded>,
    /// To whom; `None` inside: to whoever is furthest.
    transfer: Option<Option<u64>>,
    ticks: u32,
}

/// A scheduler's process.
pub(crate) struct Process {
    engine: SimEngine,
    pub(crate) state: SharedState,
    pub(crate) changes: Arc<Changes>,
    /// The term that it knows it leads.
    pub(crate) duties: Option<Duties>,
    inbox: Inbox,
    /// Peers whose snapshots are on their way to the disk, and whether the announcements were
    /// taken.
    taken: Vec<(u64, bool)>,
    /// What ends the process.
    fatal: Option<FatalError>,
    turning: bool,
    transfer_until: Option<Nanos>,
    pub(crate) peers: Peers,
    /// When the next look at the duties is planned.
    duties_at: Option<Nanos>,
    last_time: (i64, i32),
}

/// A scheduler: its disk, its clock and, if it is up, its process.
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) clock: Clock,
    pub(crate) platter: DurableImage,
    /// Counts its starts.
    pub(crate) life: u64,
    /// Stands still until then.
    pub(crate) paused_until: Nanos,
    /// Has no power until then.
    pub(crate) off_until: Nanos,
    /// Its disk keeps waiting until then who writes.
    pub(crate) hangs_until: Nanos,
    pub(crate) process: Option<Process>,
    pub(crate) doom: Option<Doom>,
    /// A bit of its disk was flipped: it may refuse to start.
    pub(crate) damaged: bool,
    /// How it stands to the group.
    pub(crate) seat: Seat,
}

impl Process {
    /// The members whom it asks for votes.
    pub(crate) fn voters(&self) -> impl Iterator<Item = u64> {
        let members = self.engine.node().members().into_iter();
        members
            .filter(|it| it.part != trainyard_replication::VotingStatus::Learner)
            .map(|it| it.id)
    }

    /// The state as the member has it.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The highest applied index.
    pub(crate) fn applied(&self) -> u64 {
        self.engine.node().applied_index()
    }

    /// Asks whether the member still leads.
    pub(crate) fn confirm(&mut self, reader: Reader) {
        self.inbox.reads.push(reader);
    }

    /// Puts a command of this moment into the inbox.
    pub(crate) fn propose(&mut self, waiter: Waiter, time: Timestamp, kind: Kind) {
        let command = levels::command(kind, time);
        self.inbox.proposals.push((waiter, command.encode_to_vec()));
    }
}

impl Member {
    /// A member with an empty disk, not started yet.
    pub(crate) fn new(id: u64, clock: Clock) -> Self {
        Member {
            id,
            clock,
            platter: DurableImage::new(),
            life: 0,
            paused_until: 0,
            off_until: 0,
            hangs_until: 0,
            process: None,
            doom: None,
            damaged: false,
            seat: Seat::default(),
        }
    }

    /// The time that the daemon stamps into commands.
    pub(crate) fn time(&mut self, env: &Env) -> Timestamp {
        let wall = self.clock.wall(env.now);
        let Some(process) = &mut self.process else {
            return wall;
        };
        process.last_time = onwards(process.last_time, (wall.seconds, wall.nanos));
        Timestamp {
            seconds: process.last_time.0,
            nanos: process.last_time.1,
        }
    }

    /// Starts the process from what is on the disk.
    pub(crate) fn start(&mut self, env: &mut Env) {
        if self.process.is_some() || self.seat.left {
            return;
        }
        if env.now < self.off_until {
            return env.at(self.off_until, Event::StartMember(self.id));
        }
        if self.seat.joins.is_some() {
            return self.join(env);
        }
        match self.open(env) {
            Ok(mut process) => {
                self.seat.raft_id = process.engine.node().raft_id();
                process.peers.introduce(env, &process.engine);
                env.note(|| format!("member {} starts at {}", self.id, process.applied()));
                self.life += 1;
                self.process = Some(process);
                let (member, life) = (self.id, self.life);
                env.listening.insert(member, life);
                env.after(TICK, Event::Tick { member, life });
                self.wake(env);
            }
            Err(StartError::Store(StoreError::Full { .. })) => {
                let delay = env.between(200 * MS, 2_000 * MS);
                env.after(delay, Event::StartMember(self.id));
            }
            Err(error) if self.damaged => {
                env.note(|| format!("member {} refuses to start: {error}", self.id));
                if env.conditions.changes > 0 {
                    self.needs_identity(env);
                }
            }
            Err(error) => env
                .witness
                .accuse(|| format!("member {} cannot start: {error}", self.id)),
        }
    }

    fn open(&self, env: &mut Env) -> Result<Process, StartError> {
        let owner = Owner {
            cluster_id: "sim".to_owned(),
            member_id: self.id,
        };
        let voters: Vec<u64> = (1..=env.conditions.members).collect();
        let (store, mut stored) = LogStore::open(self.platter.open(), &owner, &voters)?;
        stored.configure(&founders(env.conditions.members));
        let changes = Arc::new(Changes::default());
        let (machine, state) = Machine::new(Arc::clone(&changes));
        let mut machine = env.witness.watch(self.id, machine, Arc::clone(&state));
        if let Some(info) = &stored.snapshot {
            let index = info.position.index;
            let bytes = store.read_snapshot()?.unwrap_or_default();
            trainyard_replication::StateMachine::restore(&mut machine, index, &bytes)
                .map_err(|why| StartError::Restore { index, why })?;
        }
        let mut rng = env.rng.fork();
        let config = NodeConfig {
            id: stored.raft_id,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: 2,
            read_timeout_ticks: 60,
            max_log_bytes: 1 << 30,
            limits: Limits::default(),
            jitter: Some(Box::new(move |range| rng.usize(range))),
        };
        let node =
            Node::new(config, stored).map_err(|error| StartError::Consensus(error.to_string()))?;
        let (after_log_bytes, retain_log_bytes) = env.conditions.snapshot_bytes;
        let policy = SnapshotPolicy {
            after_log_bytes,
            retain_log_bytes,
            // Jobs take no time here that they could measure.
            after_applying: Duration::MAX,
        };
        Ok(Process {
            engine: Engine::new(node, store, machine, policy),
            state,
            changes,
            duties: None,
            inbox: Inbox::default(),
            taken: Vec::new(),
            fatal: None,
            turning: false,
            transfer_until: None,
            peers: Peers::default(),
            duties_at: None,
            last_time: (0, 0),
        })
    }

    /// Ends the process. With `power` the machine loses what was not synced, or half of it.
    pub(crate) fn crash(&mut self, env: &mut Env, power: bool, why: &str) {
        let Some(process) = self.process.take() else {
            return;
        };
        env.note(|| format!("member {} dies: {why}", self.id));
        self.doom = None;
        self.life += 1;
        env.listening.remove(&self.id);
        if !power {
            env.hang_up(Place::Member(self.id));
            for peer in process.peers.ids() {
                let event = Event::Peer {
                    from: self.seat.raft_id,
                    to: peer,
                    packet: Packet::Gone,
                };
                let there = Place::Member(member_of(peer));
                env.send(Place::Member(self.id), there, event);
            }
        }
        let unsynced = self.platter.unsynced();
        let keep = if power {
            env.rng.usize(..=unsynced)
        } else {
            usize::MAX
        };
        let torn = env.rng.bool();
        self.platter.crash(keep, torn);
        let delay = match env.rng.u32(..4) {
            0 => env.between(5_000 * MS, 40_000 * MS),
            _ => env.between(100 * MS, 3_000 * MS),
        };
        env.after(delay, Event::StartMember(self.id));
    }

    /// The process dies and is there again at once.
    pub(crate) fn flicker(&mut self, env: &mut Env, why: &str) {
        self.crash(env, false, why);
        let delay = env.between(MS, 20 * MS);
        env.after(delay, Event::StartMember(self.id));
    }

    /// The replication thread looks at its inbox soon.
    pub(crate) fn wake(&mut self, env: &mut Env) {
        let (member, life) = (self.id, self.life);
        let Some(process) = &mut self.process else {
            return;
        };
        if !process.turning {
            process.turning = true;
            env.after(MS / 20, Event::Turn { member, life });
        }
    }

    /// One tick of the clock.
    pub(crate) fn tick(&mut self, env: &mut Env) {
        let (member, life) = (self.id, self.life);
        let Some(process) = &mut self.process else {
            return;
        };
        // A thread that was held up does not catch up on what it slept through.
        process.inbox.ticks = 1;
        if env.conditions.changes > 0 {
            process.peers.connect(env, self.seat.raft_id);
        }
        let local = self.clock.boottime_ns(env.now);
        let next = self.clock.when(local + TICK);
        env.at(next, Event::Tick { member, life });
        self.wake(env);
    }

    /// Something from a peer.
    pub(crate) fn receive(&mut self, env: &mut Env, from: u64, to: u64, packet: Packet) {
        if let Some(process) = &mut self.process
            && peers::admits(env, process.engine.node(), (from, to), &packet)
        {
            process.inbox.peers.push((from, packet));
            self.wake(env);
        }
    }

    /// A captured state is encoded.
    pub(crate) fn encoded(&mut self, env: &mut Env, encoded: Encoded) {
        if let Some(process) = &mut self.process {
            process.inbox.encoded.push(encoded);
            self.wake(env);
        }
    }

    /// The administrator asks for another leader.
    pub(crate) fn transfer(&mut self, env: &mut Env, to: Option<u64>) {
        if let Some(process) = &mut self.process {
            process.inbox.transfer = Some(to);
            self.wake(env);
        }
    }

    /// A request of a client.
    pub(crate) fn call(&mut self, env: &mut Env, call: Call) {
        let time = self.time(env);
        let uid = env.uuid();
        let Some(process) = &mut self.process else {
            return;
        };
        match call.command(uid) {
            Some(mut kind) => {
                if (env.witness).with_state(|state| crate::call::name_earlier_job(&mut kind, state))
                {
                    env.note(|| format!("client {} continues a job", call.client));
                }
                process.propose(Waiter::Client(call), time, kind);
            }
            None => process.inbox.reads.push(Reader::Client(call)),
        }
        self.wake(env);
    }

    /// The term that the member leads by the log's account. As in the daemon, none starts below the
    /// floor.
    pub(crate) fn leading(&self) -> Option<u64> {
        let process = self.process.as_ref()?;
        let node = process.engine.node();
        let is_open = process.state().feature_level().supports(Level::FLOOR);
        (node.is_ready() && is_open).then(|| node.term())
    }

    /// Who leads, as far as the member knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leader = self.process.as_ref()?.engine.node().leader();
        leader.filter(|leader| *leader != self.id)
    }

    /// Looks at the leader's duties within `delay`.
    pub(crate) fn duties_soon(&mut self, env: &mut Env, delay: Nanos) {
        let (member, life) = (self.id, self.life);
        let at = env.now + delay;
        if let Some(process) = &mut self.process
            && process.duties_at.is_none_or(|known| known > at)
        {
            process.duties_at = Some(at);
            env.at(at, Event::Duties { member, life });
        }
    }

    /// Whether the look at the duties that was meant for now still counts.
    pub(crate) fn takes_duties(&mut self, env: &Env) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        // A paused process looks late.
        process.duties_at.take_if(|at| *at <= env.now).is_some()
    }

    /// Wakes the replication thread if something waits in its inbox.
    pub(crate) fn wake_if_asked(&mut self, env: &mut Env) {
        let asked = self.process.as_ref().is_some_and(|process| {
            !process.inbox.proposals.is_empty() || !process.inbox.reads.is_empty()
        });
        if asked {
            self.wake(env);
        }
    }
}
