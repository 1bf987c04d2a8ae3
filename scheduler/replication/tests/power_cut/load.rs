//! Workloads for the member whose power fails. They run the real engine on the real store, and
//! write a lot between syncs.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use trainyard_replication::decode;
use trainyard_replication::engine::{Engine, Outbox, SnapshotPolicy};
use trainyard_replication::node::{Node, NodeConfig};
use trainyard_replication::store::{
    Disk, DurableImage, LogStore, MemoryDisk, Owner, SledDisk, SnapshotSource, Stored,
};
use trainyard_replication::{AppliedEntry, Encode, Limits, StartError, StateMachine};

use super::recorder::{Promise, promise};

const KIB: usize = 1024;

/// A self-verifying command: a checksum, followed by unique bytes.
fn command(random: &mut fastrand::Rng, length: usize) -> Vec<u8> {
    let mut bytes = vec![random.u8(..); length.max(12)];
    random.fill(&mut bytes[4..12]);
    let crc = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// The checksum of a command, if it is whole.
pub(crate) fn proof(command: &[u8]) -> Option<u32> {
    let (crc, rest) = command.split_at_checked(4)?;
    let crc = u32::from_le_bytes(crc.try_into().ok()?);
    (crc == crc32fast::hash(rest)).then_some(crc)
}

/// A state whose snapshot is as large as asked, and different at each index.
struct Machine {
    snapshot_bytes: usize,
    index: u64,
    /// Whether applied entries are recorded as acknowledged.
    recorded: bool,
}

pub(crate) fn snapshot_of(index: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![index as u8; length.max(8)];
    bytes[..8].copy_from_slice(&index.to_le_bytes());
    bytes
}

impl StateMachine for Machine {
    type Outcome = ();

    fn apply(&mut self, entries: &[AppliedEntry<'_>]) -> Vec<()> {
        for entry in entries {
            self.index = entry.index;
            if self.recorded {
                let crc = proof(entry.command).expect("a whole command");
                promise(Promise::Committed(entry.index, crc));
            }
        }
        vec![(); entries.len()]
    }

    fn capture(&self) -> Encode {
        let (index, length) = (self.index, self.snapshot_bytes);
        Box::new(move || snapshot_of(index, length))
    }

    fn restore(&mut self, _: u64, bytes: &[u8]) -> Result<(), String> {
        self.index = u64::from_le_bytes(bytes[..8].try_into().unwrap());
        assert!(
            bytes == snapshot_of(self.index, bytes.len()),
            "another snapshot"
        );
        Ok(())
    }
}

/// The messages of one turn. Those of the recorded member count as acknowledgements.
#[derive(Default)]
struct Sent {
    recorded: bool,
    messages: Vec<(u64, Bytes)>,
    snapshots: Vec<(u64, Bytes, SnapshotSource)>,
}

impl Outbox for Sent {
    fn message(&mut self, to: u64, message: Bytes) {
        if self.recorded {
            let said = decode::parse::<Message>(&message).unwrap();
            let before_vote = MessageType::MsgRequestPreVote;
            if said.msg_type != before_vote
                && said.msg_type != MessageType::MsgRequestPreVoteResponse
            {
                promise(Promise::Term(said.term));
            }
            if said.msg_type == MessageType::MsgAppendResponse && !said.reject {
                promise(Promise::Stored(said.index));
            }
        }
        self.messages.push((to, message));
    }

    fn snapshot(&mut self, to: u64, message: Bytes, source: SnapshotSource) {
        self.snapshots.push((to, message, source));
    }

    fn flush(&mut self) {}
}

/// A member, whatever its disk is.
trait Member {
    fn tick(&mut self);
    fn leads(&self) -> bool;
    fn campaign(&mut self);
    fn propose(&mut self, commands: Vec<Vec<u8>>);
    fn step(&mut self, from: u64, message: &Message, data: Option<Bytes>);
    /// Turns until there is nothing more to do.
    fn work(&mut self, sent: &mut Sent);
    fn first_index(&self) -> u64;
    /// Reports whether a message or snapshot was delivered.
    fn report(&mut self, to: u64, snapshot: bool, arrived: bool);
}

impl<D: Disk> Member for Engine<Machine, D, (), ()> {
    fn tick(&mut self) {
        Engine::tick(self);
    }

    fn leads(&self) -> bool {
        self.node().is_ready()
    }

    fn campaign(&mut self) {
        Engine::campaign(self);
    }

    fn propose(&mut self, commands: Vec<Vec<u8>>) {
        Engine::propose(self, commands.into_iter().map(|command| ((), command)));
    }

    fn step(&mut self, from: u64, message: &Message, data: Option<Bytes>) {
        let bytes = message.write_to_bytes().unwrap();
        match data {
            Some(data) => self.step_snapshot(from, &bytes, data).unwrap(),
            None => Engine::step(self, from, &bytes).unwrap(),
        }
    }

    fn work(&mut self, sent: &mut Sent) {
        loop {
            let more = self.turn(sent).unwrap();
            let job = self.take_encode_job();
            let encoding = job.is_some();
            if let Some(job) = job {
                self.encoded(job.run());
            }
            for (_, result) in self.take_results().proposals {
                result.unwrap();
            }
            if !more && !encoding {
                return;
            }
        }
    }

    fn first_index(&self) -> u64 {
        self.node().first_index()
    }

    fn report(&mut self, to: u64, snapshot: bool, arrived: bool) {
        match (snapshot, arrived) {
            (true, _) => self.report_snapshot(to, arrived),
            (false, false) => self.report_unreachable(to),
            (false, true) => {}
        }
    }
}

/// The parameters of a workload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    /// Whether it has a journal, and mostly small creates.
    pub(crate) journaled: bool,
    /// Bytes of the state's snapshots.
    pub(crate) snapshot_bytes: usize,
    /// Bytes of log after which one is taken.
    pub(crate) snapshot_after: usize,
}

pub(crate) fn owner(member_id: u64) -> Owner {
    Owner {
        cluster_id: "power".into(),
        member_id,
    }
}

/// Opens the store that a recording is about.
pub(crate) fn open(
    path: &Path,
    member: u64,
    founders: &[u64],
    journaled: bool,
) -> Result<(LogStore<SledDisk>, Stored), StartError> {
    let disk = SledDisk::open(path)?.journaled(journaled);
    LogStore::open(disk, &owner(member), founders)
}

fn start<D: Disk>(
    store: LogStore<D>,
    stored: Stored,
    shape: Shape,
    recorded: bool,
) -> Engine<Machine, D, (), ()> {
    let mut machine = Machine {
        snapshot_bytes: shape.snapshot_bytes,
        index: 0,
        recorded,
    };
    if let Some(bytes) = store.read_snapshot().unwrap() {
        machine.restore(0, &bytes).unwrap();
    }
    let config = NodeConfig {
        id: stored.raft_id,
        election_ticks: 10,
        heartbeat_ticks: 2,
        read_timeout_ticks: 40,
        max_log_bytes: 1 << 30,
        limits: Limits::default(),
        jitter: Some(Box::new(|range| range.start)),
    };
    let policy = SnapshotPolicy {
        after_log_bytes: shape.snapshot_after as u64,
        retain_log_bytes: shape.snapshot_after as u64 / 4,
        after_applying: std::time::Duration::MAX,
    };
    Engine::new(Node::new(config, stored).unwrap(), store, machine, policy)
}

/// The only scheduler of a group takes bursts of large creates and single small ones, takes
/// snapshots, and is restarted again and again.
pub(crate) fn alone(path: &Path, seed: u64, rounds: usize, shape: Shape) {
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..rounds {
        let (store, stored) = open(path, 1, &[1], shape.journaled).unwrap();
        let mut member = start(store, stored, shape, true);
        let mut sent = Sent {
            recorded: true,
            ..Sent::default()
        };
        member.campaign();
        member.work(&mut sent);
        for _ in 0..random.usize(1..6) {
            if shape.journaled {
                for _ in 0..random.usize(1..150) {
                    let length = random.usize(100..=8 * KIB);
                    let command = command(&mut random, length);
                    Member::propose(&mut member, vec![command]);
                    member.work(&mut sent);
                }
            }
            let (creates, largest) = match random.u8(..3) {
                0 => (random.usize(40..200), 200 * KIB),
                1 => (200, 2 * KIB),
                _ => (1, 4 * KIB),
            };
            let commands = (0..creates).map(|_| {
                let length = random.usize(largest / 2..=largest);
                command(&mut random, length)
            });
            let commands = commands.collect();
            Member::propose(&mut member, commands);
            member.work(&mut sent);
        }
    }
}

/// One of three schedulers is down while the others work, and then catches up: once from a
/// snapshot, then from the log. Its input is batched, as in the replication thread.
pub(crate) fn catching_up(path: &Path, seed: u64, rounds: usize, shape: Shape) {
    const AWAY: u64 = 2;
    const ALL: [u64; 3] = [1, 2, 3];
    let mut random = fastrand::Rng::with_seed(seed);
    let mut members: BTreeMap<u64, Box<dyn Member>> = BTreeMap::new();
    for id in [1, 3] {
        let disk: MemoryDisk = DurableImage::new().open();
        let (store, stored) = LogStore::open(disk, &owner(id), &ALL).unwrap();
        members.insert(id, Box::new(start(store, stored, shape, false)));
    }
    members.get_mut(&1).unwrap().campaign();
    settle(&mut members);
    assert!(members[&1].leads());
    for round in 0..rounds {
        let megabytes = match round {
            0 => 2 * shape.snapshot_after,
            _ => random.usize(shape.snapshot_after / 4..shape.snapshot_after),
        };
        let mut written = 0;
        while written < megabytes {
            let length = random.usize(1..=200 * KIB);
            written += length;
            let command = command(&mut random, length);
            members.get_mut(&1).unwrap().propose(vec![command]);
            settle(&mut members);
        }
        let (store, stored) = open(path, AWAY, &ALL, shape.journaled).unwrap();
        members.insert(AWAY, Box::new(start(store, stored, shape, true)));
        // Heartbeats reach the member, and it reports its log position.
        for _ in 0..8 {
            members.get_mut(&1).unwrap().tick();
            settle(&mut members);
        }
        if round == 0 {
            assert!(members[&AWAY].first_index() > 2, "it got a snapshot");
        }
        members.remove(&AWAY);
    }
}

/// Delivers messages until none are left. Each member receives all of its messages before its turn.
fn settle(members: &mut BTreeMap<u64, Box<dyn Member>>) {
    let mut network: VecDeque<(u64, u64, Message, Option<Bytes>)> = VecDeque::new();
    loop {
        for (id, member) in members.iter_mut() {
            let mut sent = Sent {
                recorded: *id == 2,
                ..Sent::default()
            };
            member.work(&mut sent);
            for (to, message) in sent.messages {
                network.push_back((*id, to, decode::parse::<Message>(&message).unwrap(), None));
            }
            for (to, message, mut source) in sent.snapshots {
                let mut data = Vec::new();
                while let Some(chunk) = source.next_chunk().unwrap() {
                    data.extend_from_slice(&chunk);
                }
                let message = decode::parse::<Message>(&message).unwrap();
                network.push_back((*id, to, message, Some(data.into())));
            }
        }
        if network.is_empty() {
            return;
        }
        for (from, to, message, data) in network.drain(..) {
            let (snapshot, arrived) = (data.is_some(), members.contains_key(&to));
            if let Some(member) = members.get_mut(&to) {
                member.step(from, &message, data);
                if snapshot {
                    // Announcement and data belong together.
                    member.work(&mut Sent::default());
                }
            }
            if let Some(sender) = members.get_mut(&from) {
                sender.report(to, snapshot, arrived);
            }
        }
    }
}
