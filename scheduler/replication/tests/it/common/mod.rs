//! A state machine that remembers every command, and a whole cluster in one thread: its own clock,
//! network and disks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use trainyard_replication::engine::{Engine, Outbox, SnapshotPolicy};
use trainyard_replication::node::{ChangeInProgress, Node, NodeConfig, ReadPurpose, StepError};
use trainyard_replication::store::{DurableImage, LogStore, MemoryDisk, Owner, SnapshotSource};
use trainyard_replication::{
    Applied, AppliedEntry, Change, ChangeError, Encode, EncodeJob, FatalError, InboundError, Job,
    Limits, ProposeError, ReadError, StateMachine, VotingStatus, member_of,
};

/// Remembers every command in order.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Journal {
    pub(crate) commands: Vec<(u64, Vec<u8>)>,
}

impl Journal {
    pub(crate) fn texts(&self) -> Vec<String> {
        self.commands
            .iter()
            .map(|(_, command)| String::from_utf8_lossy(command).into_owned())
            .collect()
    }
}

impl StateMachine for Journal {
    type Outcome = usize;

    fn apply(&mut self, entries: &[AppliedEntry<'_>]) -> Vec<usize> {
        entries
            .iter()
            .map(|entry| {
                if let Some((last, _)) = self.commands.last() {
                    assert!(entry.index > *last, "applied in order, and once");
                }
                self.commands.push((entry.index, entry.command.to_vec()));
                self.commands.len()
            })
            .collect()
    }

    fn capture(&self) -> Encode {
        let commands = self.commands.clone();
        Box::new(move || {
            let mut out = Vec::new();
            for (index, command) in &commands {
                out.extend_from_slice(&index.to_le_bytes());
                out.extend_from_slice(&(command.len() as u32).to_le_bytes());
                out.extend_from_slice(command);
            }
            out
        })
    }

    fn restore(&mut self, _index: u64, bytes: &[u8]) -> Result<(), String> {
        let mut rest = bytes;
        self.commands.clear();
        while !rest.is_empty() {
            let (head, tail) = rest.split_at_checked(12).ok_or("cut short")?;
            let index = u64::from_le_bytes(head[..8].try_into().unwrap());
            let length = u32::from_le_bytes(head[8..].try_into().unwrap()) as usize;
            let (command, tail) = tail.split_at_checked(length).ok_or("cut short")?;
            self.commands.push((index, command.to_vec()));
            rest = tail;
        }
        Ok(())
    }
}

pub(crate) type TestEngine = Engine<Journal, MemoryDisk, u64, u64>;
type TestJob = Job<Journal, MemoryDisk, u64>;

/// What one turn of a member sent, in order.
#[derive(Default)]
pub(crate) struct Sent {
    pub(crate) messages: Vec<(u64, Bytes)>,
    pub(crate) snapshots: Vec<(u64, Bytes, SnapshotSource)>,
}

impl Outbox for Sent {
    fn message(&mut self, to: u64, message: Bytes) {
        self.messages.push((to, message));
    }

    fn snapshot(&mut self, to: u64, message: Bytes, source: SnapshotSource) {
        self.snapshots.push((to, message, source));
    }

    fn flush(&mut self) {}
}

enum InFlight {
    Message(Bytes),
    Snapshot(Bytes, Bytes),
}

/// Members in one thread, by raft id.
pub(crate) struct Cluster {
    /// The initial members.
    founders: Vec<u64>,
    pub(crate) engines: BTreeMap<u64, TestEngine>,
    pub(crate) platters: BTreeMap<u64, DurableImage>,
    network: VecDeque<(u64, u64, InFlight)>,
    cut: BTreeSet<u64>,
    failing: BTreeSet<u64>,
    pub(crate) loss_percent: u8,
    pub(crate) random: fastrand::Rng,
    pub(crate) policy: SnapshotPolicy,
    pub(crate) proposals: BTreeMap<u64, Result<Applied<usize>, ProposeError>>,
    pub(crate) reads: BTreeMap<u64, Result<u64, ReadError>>,
    pub(crate) snapshots_sent: usize,
    /// Snapshots stay here instead of arriving.
    pub(crate) hold_snapshots: bool,
    on_the_way: Vec<(u64, u64, InFlight)>,
    /// Captured states stay here instead of being encoded at once.
    pub(crate) hold_encoding: bool,
    pub(crate) held: Vec<(u64, EncodeJob)>,
    /// Members whose disk hangs, and members that are busy applying: their jobs end when the test
    /// says so.
    pub(crate) hanging: BTreeSet<u64>,
    pub(crate) applying: BTreeSet<u64>,
    /// Jobs that last longer than the turn that they started in, in percent.
    pub(crate) slow_percent: u8,
    jobs: BTreeMap<u64, Vec<TestJob>>,
    next_token: u64,
    /// Members that ended because they were removed.
    pub(crate) removed: BTreeSet<u64>,
}

pub(crate) const MEMBERS: [u64; 3] = [1, 2, 3];

pub(crate) fn owner(member_id: u64) -> Owner {
    Owner {
        cluster_id: "test".into(),
        member_id,
    }
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        let policy = SnapshotPolicy {
            after_log_bytes: 1 << 40,
            retain_log_bytes: 0,
            after_applying: Duration::MAX,
        };
        Self::with_policy(seed, policy)
    }

    pub(crate) fn with_policy(seed: u64, policy: SnapshotPolicy) -> Self {
        Self::of(&MEMBERS, seed, policy)
    }

    pub(crate) fn of(founders: &[u64], seed: u64, policy: SnapshotPolicy) -> Self {
        let mut cluster = Cluster {
            founders: founders.to_vec(),
            engines: BTreeMap::new(),
            platters: founders
                .iter()
                .map(|id| (*id, DurableImage::new()))
                .collect(),
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            failing: BTreeSet::new(),
            loss_percent: 0,
            random: fastrand::Rng::with_seed(seed),
            policy,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            snapshots_sent: 0,
            hold_snapshots: false,
            on_the_way: Vec::new(),
            hold_encoding: false,
            held: Vec::new(),
            hanging: BTreeSet::new(),
            applying: BTreeSet::new(),
            slow_percent: 0,
            jobs: BTreeMap::new(),
            next_token: 1,
            removed: BTreeSet::new(),
        };
        for id in founders {
            cluster.start(*id);
        }
        cluster
    }

    /// Starts a member from its disk image.
    pub(crate) fn start(&mut self, id: u64) {
        let engine = self.open(id).unwrap();
        self.engines.insert(id, engine);
    }

    pub(crate) fn open(
        &mut self,
        id: u64,
    ) -> Result<TestEngine, trainyard_replication::StartError> {
        let disk = self.platters[&id].open();
        let (store, stored) = LogStore::open(disk, &owner(member_of(id)), &self.founders)?;
        assert_eq!(stored.raft_id, id);
        let mut machine = Journal::default();
        if let Some(info) = &stored.snapshot {
            let bytes = store.read_snapshot()?.unwrap();
            machine.restore(info.position.index, &bytes).unwrap();
        }
        let mut random = self.random.fork();
        let config = NodeConfig {
            id,
            election_ticks: 10,
            heartbeat_ticks: 2,
            read_timeout_ticks: 40,
            max_log_bytes: 1 << 30,
            limits: Limits::default(),
            jitter: Some(Box::new(move |range| random.usize(range))),
        };
        let node = Node::new(config, stored).unwrap();
        Ok(Engine::new(node, store, machine, self.policy))
    }

    /// Kills a member; of its unsynced writes `keep` survive, and half of the next with `torn`.
    pub(crate) fn kill(&mut self, id: u64, keep: usize, torn: bool) {
        self.engines.remove(&id);
        self.failing.remove(&id);
        for job in self.jobs.remove(&id).unwrap_or_default() {
            if self.random.bool() {
                // The write completes, but its result is never reported.
                job.run();
            }
        }
        self.platters[&id].crash(keep, torn);
        self.network
            .retain(|(from, to, _)| *from != id && *to != id);
    }

    /// Takes a member off the network, or puts it back.
    pub(crate) fn set_cut(&mut self, id: u64, cut: bool) {
        if cut {
            self.cut.insert(id);
        } else {
            self.cut.remove(&id);
        }
    }

    /// Ticks every member, and delivers messages until none are left.
    pub(crate) fn tick(&mut self) {
        let ids: Vec<u64> = self.engines.keys().copied().collect();
        for id in ids {
            self.engines.get_mut(&id).unwrap().tick();
            self.turn(id);
        }
        self.deliver();
    }

    pub(crate) fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.tick();
        }
    }

    /// Ticks until `done`, or fails.
    pub(crate) fn run_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        for _ in 0..400 {
            if done(self) {
                return;
            }
            self.tick();
        }
        panic!("not within 400 ticks: {what}");
    }

    pub(crate) fn try_turn(&mut self, id: u64) -> Result<(), FatalError> {
        loop {
            let mut sent = Sent::default();
            let more = self.work(id, &mut sent)?;
            let engine = self.engines.get_mut(&id).unwrap();
            let job = engine.take_encode_job();
            let encode = job.is_some() && !self.hold_encoding;
            match job {
                Some(job) if encode => engine.encoded(job.run()),
                job => self.held.extend(job.map(|job| (id, job))),
            }
            let results = engine.take_results();
            self.proposals.extend(results.proposals);
            self.reads.extend(results.reads);
            for (to, message) in sent.messages {
                self.network.push_back((id, to, InFlight::Message(message)));
            }
            for (to, message, mut source) in sent.snapshots {
                let mut data = Vec::new();
                while let Some(chunk) = source.next_chunk().unwrap() {
                    data.extend_from_slice(&chunk);
                }
                self.snapshots_sent += 1;
                let snapshot = InFlight::Snapshot(message, data.into());
                if self.hold_snapshots {
                    self.on_the_way.push((id, to, snapshot))
                } else {
                    self.network.push_back((id, to, snapshot))
                }
            }
            if !more && !encode {
                return Ok(());
            }
        }
    }

    /// Does a member's pending work. Slow jobs are only started.
    fn work(&mut self, id: u64, sent: &mut Sent) -> Result<bool, FatalError> {
        let engine = self.engines.get_mut(&id).unwrap();
        engine.look(sent)?;
        let mut jobs = self.jobs.remove(&id).unwrap_or_default();
        let mut last = Vec::new();
        while let Some(job) = jobs.pop().or_else(|| engine.take_job(sent)) {
            let held = if job.applies() {
                &self.applying
            } else {
                &self.hanging
            };
            if held.contains(&id) || self.random.u8(..100) < self.slow_percent {
                last.push(job);
                continue;
            }
            engine.finish(job.run(), sent)?;
        }
        self.jobs.insert(id, last);
        Ok(false)
    }

    /// Lets snapshots arrive that were held.
    pub(crate) fn release_snapshots(&mut self) {
        self.hold_snapshots = false;
        self.network.extend(self.on_the_way.drain(..));
        self.deliver();
    }

    /// Encodes a state that was held, and lets the member write it.
    pub(crate) fn encode(&mut self, id: u64, job: EncodeJob) {
        self.engines.get_mut(&id).unwrap().encoded(job.run());
        self.turn(id);
    }

    /// Runs one turn of a member. An injected disk failure kills it.
    pub(crate) fn turn(&mut self, id: u64) {
        match self.try_turn(id) {
            Ok(()) => {}
            Err(FatalError::Removed) => {
                self.engines.remove(&id);
                self.removed.insert(id);
            }
            Err(_) if self.failing.contains(&id) => {
                self.engines.remove(&id);
            }
            Err(error) => panic!("member {id}: {error}"),
        }
    }

    /// From now on no sync of this member's disk works, so that the next one kills it between write
    /// and sync.
    pub(crate) fn fail_syncs(&mut self, id: u64) {
        self.failing.insert(id);
        self.platters[&id].set_failing(true);
    }

    pub(crate) fn deliver(&mut self) {
        while let Some((from, to, input)) = self.network.pop_front() {
            let lost = self.cut.contains(&from)
                || self.cut.contains(&to)
                || self.random.u8(..100) < self.loss_percent
                || !self.engines.contains_key(&to);
            match input {
                InFlight::Message(message) if !lost => {
                    let engine = self.engines.get_mut(&to).unwrap();
                    match engine.step(from, &message) {
                        Ok(()) => self.turn(to),
                        Err(StepError::Refused(InboundError::Removed { .. })) => {
                            if let Some(engine) = self.engines.get_mut(&from) {
                                engine.told_removed();
                                self.turn(from);
                            }
                        }
                        Err(error) => panic!("{from} to {to}: {error:?}"),
                    }
                }
                InFlight::Message(_) => {
                    if let Some(engine) = self.engines.get_mut(&from) {
                        engine.report_unreachable(to);
                    }
                }
                InFlight::Snapshot(message, data) => {
                    if !lost {
                        let engine = self.engines.get_mut(&to).unwrap();
                        // A sender that was removed meanwhile is refused.
                        let _ = engine.step_snapshot(from, &message, data);
                        self.turn(to);
                    }
                    if let Some(engine) = self.engines.get_mut(&from) {
                        engine.report_snapshot(to, !lost);
                    }
                }
            }
        }
    }

    /// The leader of the highest term that is ready to serve.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.engines
            .iter()
            .filter(|(id, engine)| engine.node().is_ready() && !self.cut.contains(id))
            .max_by_key(|(_, engine)| engine.node().term())
            .map(|(id, _)| *id)
    }

    pub(crate) fn elect(&mut self) -> u64 {
        self.run_until("a leader", |cluster| cluster.leader().is_some());
        self.leader().unwrap()
    }

    /// Proposes at a member; gives the token of the answer.
    pub(crate) fn propose(&mut self, id: u64, command: &str) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        let engine = self.engines.get_mut(&id).unwrap();
        engine.propose([(token, command.as_bytes().to_vec())]);
        self.turn(id);
        token
    }

    pub(crate) fn read(&mut self, id: u64) -> u64 {
        self.ask(id, ReadPurpose::State)
    }

    pub(crate) fn ask(&mut self, id: u64, question: ReadPurpose) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        let engine = self.engines.get_mut(&id).unwrap();
        engine.read(token, question);
        self.turn(id);
        token
    }

    pub(crate) fn engine(&self, id: u64) -> &TestEngine {
        &self.engines[&id]
    }

    /// The commands that a member has applied. Empty while an apply job is running.
    pub(crate) fn texts(&self, id: u64) -> Vec<String> {
        let machine = self.engine(id).machine();
        machine.map(Journal::texts).unwrap_or_default()
    }

    /// Runs until all members have applied the same, which must be what `expected` says.
    pub(crate) fn assert_all(&mut self, expected: &[String]) {
        self.run_until("everybody applied everything", |cluster| {
            MEMBERS
                .iter()
                .all(|id| cluster.engines.contains_key(id) && cluster.texts(*id) == expected)
        });
    }
}

/// Membership: a change as an administrator makes it, and a daemon with an empty disk as it joins.
impl Cluster {
    /// Asks the leader for a change; waits until it has happened. Asks again while another is under
    /// way.
    pub(crate) fn change(&mut self, change: &Change) -> Result<Option<u64>, ChangeError> {
        for _ in 0..400 {
            let Some(leader) = self.leader() else {
                self.tick();
                continue;
            };
            match self.engines.get_mut(&leader).unwrap().change(change) {
                Ok(changing) => {
                    self.turn(leader);
                    match self.result_of(leader, &changing) {
                        Err(ChangeError::Uncertain) => continue,
                        result => return result.map(|()| changing.born),
                    }
                }
                Err(ChangeError::UnderWay | ChangeError::NotLeader { .. }) => self.tick(),
                Err(error) => return Err(error),
            }
        }
        panic!("not within 400 ticks: {change:?}");
    }

    fn result_of(&mut self, leader: u64, changing: &ChangeInProgress) -> Result<(), ChangeError> {
        for _ in 0..400 {
            let Some(engine) = self.engines.get(&leader) else {
                let left = self.removed.contains(&leader);
                return left.then_some(()).ok_or(ChangeError::Uncertain);
            };
            if let Some(result) = engine.node().change_result(changing) {
                return result;
            }
            self.tick();
        }
        panic!("a change without a result");
    }

    /// A member with an empty disk joins; gives its raft id.
    pub(crate) fn join(&mut self, member: u64, data_lost: bool) -> u64 {
        let id = self.change(&Change::Join { member, data_lost }).unwrap();
        let id = id.unwrap();
        self.start_joined(id);
        id
    }

    pub(crate) fn start_joined(&mut self, id: u64) {
        let platter = DurableImage::new();
        let roster = self.engine(self.leader().unwrap()).node().roster().clone();
        LogStore::join(platter.open(), &owner(member_of(id)), id, roster).unwrap();
        assert!(
            self.platters.insert(id, platter).is_none(),
            "a raft id came twice"
        );
        self.start(id);
    }

    /// Adds a member, starts it, and waits until it votes.
    pub(crate) fn grow(&mut self, member: u64) -> u64 {
        let change = Change::Add {
            member,
            address: format!("s{member}:1"),
        };
        self.change(&change).unwrap();
        let id = self.join(member, false);
        self.wait_for_voters(&format!("member {member} votes"), |voters| {
            voters.contains(&id)
        });
        id
    }

    /// Waits until the leader's configuration is simple and its voters satisfy `done`.
    pub(crate) fn wait_for_voters(&mut self, what: &str, done: impl Fn(&[u64]) -> bool) {
        self.run_until(what, |cluster| {
            let voters = cluster.voters();
            voters.is_some_and(|voters| done(&voters))
        });
    }

    /// The voters, by raft id; `None` without a leader or while a change is under way.
    pub(crate) fn voters(&self) -> Option<Vec<u64>> {
        let members = self.engine(self.leader()?).node().members();
        let joint = members
            .iter()
            .any(|member| member.part == VotingStatus::Leaving);
        let voters = members
            .iter()
            .filter(|member| member.part == VotingStatus::Voter);
        (!joint).then(|| voters.map(|member| member.raft_id).collect())
    }

    /// Runs until every running member has applied `expected`.
    pub(crate) fn assert_running(&mut self, expected: &[String]) {
        self.run_until("everybody who runs applied everything", |cluster| {
            let ids: Vec<u64> = cluster.engines.keys().copied().collect();
            ids.iter().all(|id| cluster.texts(*id) == expected)
        });
    }
}
