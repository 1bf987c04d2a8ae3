//! The step machine around the `RawNode` of raft-rs: it takes inputs and returns work. This module
//! defines the crate's ordering rules.
//!
//! It uses no clock, thread, socket or disk. The driver and the simulator feed it ticks, messages
//! and commands, and always carry out its work in this order:
//!
//! 1. [`Node::ready`] returns [`Work`]. Send its messages (a leader may send appends while it
//!    writes), write its [`Write`] to the store **and sync it**, and apply its batches.
//! 2. [`Node::persisted`], called for a durable write, returns the work that waited for the write.
//!    Send its messages and apply its batches.
//! 3. Call [`Node::applied`] for each applied batch.
//!
//! Writes must be written in order, and batches applied in order. Ticks, messages and commands may
//! arrive at any time in between.
//!
//! Every proposal and every read carries a token that the caller chooses. Each token is returned
//! exactly once, either with its committed entry or through [`Node::take_answers`].

mod inbound;
pub(crate) mod log_view;
pub(crate) mod logging;
mod membership;
mod outcome;
mod proposals;
mod reads;
mod work;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use raft::eraftpb::{Entry, HardState};
use raft::{Config, ProgressState, RawNode, StateRole};
#[cfg(feature = "planted")]
use trainyard_planted::{Fault, is_planted};

use crate::error::{ProposeError, TransferError};
use crate::membership::{Peer, Roster, Round, member_of};
use crate::node::log_view::LogView;
use crate::options::Limits;
use crate::store::{Position, SnapshotInfo, Stored};
use reads::Reads;
use work::Unwritten;

pub use outcome::{Answers, ChangeInProgress, StepError};
pub use reads::ReadPurpose;
pub use work::{Batch, BatchEnd, Committed, Outbound, Payload, Work, Write};

/// Ticks between the staggered campaigns of members after the leader has exited.
const TURN_TICKS: u64 = 2;
/// Election timeouts after which a leader with a hung disk transfers the leadership, because every
/// write waits for that disk.
const DISK_HANG_TIMEOUTS: u64 = 6;

/// Draws an election timeout in ticks from a range; a simulator hands in its own generator.
pub type Jitter = Box<dyn FnMut(Range<usize>) -> usize + Send>;

/// The settings of a [`Node`].
pub struct NodeConfig {
    /// This member's raft id: [`Stored::raft_id`].
    pub id: u64,
    /// Ticks without a leader before an election; each wait is drawn between this and twice this.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks after which a read is given up.
    pub read_timeout_ticks: u64,
    /// Bytes of log above which proposals are refused.
    pub max_log_bytes: u64,
    /// Size limits for all queues.
    pub limits: Limits,
    /// Where election timeouts come from; raft-rs's thread-local generator without it.
    pub jitter: Option<Jitter>,
}

/// A member's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Stands for election.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
}

/// Whether the member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VotingStatus {
    /// Counts towards the quorum.
    Voter,
    /// Catches up, and votes once it has.
    Learner,
    /// A voter that the membership change in progress removes.
    Leaving,
}

/// A member and its replication progress. A member with a new disk appears twice until the new Raft
/// ID votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberProgress {
    /// Its member id.
    pub id: u64,
    /// Its raft id.
    pub raft_id: u64,
    /// `HOST:PORT` where it is reached.
    pub address: String,
    /// Whether the member votes.
    pub part: VotingStatus,
    /// Highest index known to be on its disk; 0 unless this member leads.
    pub matched: u64,
    /// Whether anything was heard from it within the last election timeout.
    pub recent_active: bool,
}

/// A proposal in the log of this leader that is not committed yet.
struct Inflight<P> {
    index: u64,
    id: u64,
    token: P,
}

/// The step machine. `P` is the token of a proposal, `R` that of a read.
pub struct Node<P, R> {
    raw: RawNode<LogView>,
    limits: Limits,
    max_log_bytes: u64,
    election_ticks: usize,
    jitter: Option<Jitter>,
    /// The timeout that the jitter drew last.
    drawn: usize,
    now: u64,
    /// When to stand for election because the leader's process has ended, in ticks.
    stands_at: Option<u64>,
    roster: Roster,
    roster_version: u64,
    removed: bool,
    /// A learner's current catch-up round.
    round: Option<Round>,
    /// When each peer was heard from last, in ticks.
    heard: BTreeMap<u64, u64>,
    /// In order of their index; all of the current term.
    inflight: VecDeque<Inflight<P>>,
    inflight_term: u64,
    next_proposal: u64,
    reads: Reads<R>,
    answers: Answers<P, R>,
    /// What is certainly on the disk.
    durable: HardState,
    /// Writes that were handed out and are not known to be durable.
    unwritten: VecDeque<Unwritten<P>>,
    /// Number of the work that was handed out last.
    last_ready: u64,
    /// The tick at which the running disk job started.
    disk_since: Option<u64>,
    /// Membership changes among the committed entries that are not applied yet.
    membership: VecDeque<Entry>,
    bytes_since_snapshot: u64,
}

impl<P, R> Node<P, R> {
    /// Creates a node from the stored state. The state machine must already be restored to the
    /// stored snapshot.
    pub fn new(config: NodeConfig, stored: Stored) -> raft::Result<Self> {
        let applied = stored
            .snapshot
            .as_ref()
            .map_or(stored.truncated.index, |snapshot| snapshot.position.index);
        #[cfg(feature = "planted")]
        let applied = if is_planted(Fault::AppliedFromCommit) {
            stored.hard_state.commit
        } else {
            applied
        };
        let roster = stored.roster.clone();
        let durable = stored.hard_state.clone();
        let raft_config = Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied,
            max_size_per_msg: config.limits.max_message_bytes,
            max_inflight_msgs: config.limits.max_inflight_messages,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: config.election_ticks,
            // With our own generator, raft-rs's draw only has to be recognisable: from so wide a
            // range it never equals ours by chance.
            max_election_tick: match config.jitter {
                Some(_) => usize::MAX / 2,
                None => 2 * config.election_ticks,
            },
            read_only_option: raft::ReadOnlyOption::Safe,
            // A follower learns of a commit with the next append or heartbeat; a message of its own
            // for each would wake every member twice per write.
            skip_bcast_commit: true,
            batch_append: false,
            priority: 0,
            max_uncommitted_size: config.limits.max_uncommitted_bytes,
            max_committed_size_per_ready: config.limits.max_apply_bytes,
        };
        let raw = RawNode::new(
            &raft_config,
            LogView::new(stored),
            &crate::node::logging::logger(),
        )?;
        let mut node = Node {
            raw,
            limits: config.limits,
            max_log_bytes: config.max_log_bytes,
            election_ticks: config.election_ticks,
            jitter: config.jitter,
            drawn: 0,
            now: 0,
            stands_at: None,
            heard: roster.peers().map(|peer| (peer.raft_id, 0)).collect(),
            roster,
            roster_version: 1,
            removed: false,
            round: None,
            inflight: VecDeque::new(),
            inflight_term: 0,
            next_proposal: 1,
            reads: Reads::new(config.read_timeout_ticks),
            answers: Answers::default(),
            durable,
            unwritten: VecDeque::new(),
            last_ready: 0,
            disk_since: None,
            membership: VecDeque::new(),
            bytes_since_snapshot: 0,
        };
        node.settle();
        Ok(node)
    }

    /// One tick of the clock has passed.
    pub fn tick(&mut self) {
        self.now += 1;
        if self.is_leader() || self.may_stand() {
            self.raw.tick();
        }
        self.take_turn();
        self.give_way();
        self.announce_to_members();
        self.reads.expire(self.now, &mut self.answers.failed_reads);
        self.move_on(true);
        self.settle();
    }

    /// Whether this node may campaign. It must not have pending writes, because vote requests wait
    /// for the disk. Nor may it be restoring a snapshot, because raft-rs would read entries that it
    /// lacks.
    fn may_stand(&self) -> bool {
        self.unwritten.is_empty() && self.applied_index() + 1 >= self.first_index()
    }

    /// Reports that a disk job has started or finished.
    pub fn disk_works(&mut self, works: bool) {
        self.disk_since = works.then_some(self.now);
    }

    /// Hands over if this node leads and its disk hangs.
    fn give_way(&mut self) {
        let patience = DISK_HANG_TIMEOUTS * self.election_ticks as u64;
        let hangs = |since: u64| self.now.saturating_sub(since) >= patience;
        if self.is_leader()
            && !self.is_transferring()
            && self.disk_since.is_some_and(hangs)
            && let Some(next) = self.successor(None)
        {
            tracing::warn!(
                to = member_of(next),
                "handing over the leadership, because the disk hangs"
            );
            self.raw.transfer_leader(next);
        }
    }

    /// Starts an election at once, for tests and for the only member of a cluster.
    pub fn campaign(&mut self) {
        if !self.may_stand() || !self.raw.raft.promotable() {
            return;
        }
        if let Err(error) = self.raw.campaign() {
            tracing::warn!(%error, "cannot start an election");
        }
        self.settle();
    }

    /// A peer could not be reached: messages to it may be lost.
    pub fn report_unreachable(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        self.settle();
    }

    /// Reports that a peer's process has exited. If it was the leader, this node grants votes
    /// immediately and campaigns soon, without waiting for the election timeout. Members take turns
    /// to avoid a split vote. A wrong report is harmless: the pre-vote fails, and the leader's next
    /// message makes this node follow again.
    pub fn report_gone(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        if !self.is_leader() && self.raw.raft.leader_id == peer {
            self.raw.raft.leader_id = raft::INVALID_ID;
            let own = self.raw.raft.id;
            let voters = self.raw.raft.prs().conf().to_conf_state().voters;
            let before = voters.iter().filter(|id| **id < own && **id != peer);
            self.stands_at = Some(self.now + 1 + TURN_TICKS * before.count() as u64);
        }
        self.settle();
    }

    /// Campaigns in this node's turn after [`Node::report_gone`], and in each later round until
    /// there is a leader. A round can fail if a peer has not noticed the exit yet, or has a longer
    /// log.
    fn take_turn(&mut self) {
        if self.stands_at.take_if(|at| *at <= self.now).is_none()
            || self.leader().is_some()
            || !self.raw.raft.promotable()
        {
            return;
        }
        let voters = self.raw.raft.prs().conf().to_conf_state().voters;
        self.stands_at = Some(self.now + TURN_TICKS * voters.len() as u64);
        // An election under way must not be disturbed by a higher term.
        if self.raw.raft.state != StateRole::Candidate {
            tracing::info!("the leader's process has ended: starting an election");
            self.campaign();
        }
    }

    /// Reports whether a snapshot reached the peer.
    pub fn report_snapshot(&mut self, peer: u64, arrived: bool) {
        let status = if arrived {
            raft::SnapshotStatus::Finish
        } else {
            raft::SnapshotStatus::Failure
        };
        self.raw.report_snapshot(peer, status);
        self.settle();
    }

    /// Starts a leadership transfer to `to`, or else to the most up-to-date member, and returns the
    /// target. It is complete once this node is a follower.
    pub fn transfer(&mut self, to: Option<u64>) -> Result<u64, TransferError> {
        if !self.is_leader() {
            return Err(TransferError::NotLeader {
                leader: self.leader(),
            });
        }
        let next = self.successor(to).ok_or(TransferError::NoTarget)?;
        self.raw.transfer_leader(next);
        self.settle();
        Ok(member_of(next))
    }

    /// Whether a transfer of leadership is under way. raft gives one up after an election timeout.
    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Gives up a transfer of leadership that did not happen.
    pub fn abort_transfer(&mut self) {
        self.raw.raft.abort_leader_transfer();
        self.settle();
    }

    /// Must run after every input. Sets our own election timeout, fails requests after a loss of
    /// leadership, and starts the next round of reads.
    fn settle(&mut self) {
        let range = self.election_ticks..2 * self.election_ticks;
        if let Some(jitter) = &mut self.jitter
            && self.raw.raft.randomized_election_timeout() != self.drawn
        {
            self.drawn = jitter(range);
            self.raw.raft.set_randomized_election_timeout(self.drawn);
        }
        if !self.is_leader() || self.inflight_term != self.raw.raft.term {
            for inflight in self.inflight.drain(..) {
                let answer = (inflight.token, ProposeError::Uncertain);
                self.answers.proposals.push(answer);
            }
        }
        if !self.is_leader() {
            let leader = self.leader();
            self.reads
                .lose_leadership(leader, &mut self.answers.failed_reads);
        } else if self.raw.raft.commit_to_current_term()
            && let Some(context) = self.reads.next_round()
        {
            self.raw.read_index(context);
        }
    }

    /// Takes the finished reads and failed proposals.
    pub fn take_answers(&mut self) -> Answers<P, R> {
        self.reads.release(self.applied_index(), &mut self.answers);
        std::mem::take(&mut self.answers)
    }

    /// How many proposals are in the log of this leader and not committed yet.
    pub fn inflight(&self) -> usize {
        self.inflight.len()
    }

    /// Returns the tokens of all pending proposals and reads, for shutdown.
    pub fn abandon(&mut self) -> (Vec<P>, Vec<R>) {
        let proposals = self.inflight.drain(..).map(|inflight| inflight.token);
        (proposals.collect(), self.reads.abandon())
    }

    /// A snapshot that this member took is durable and the log before `truncated` is gone from the
    /// store.
    pub fn compacted(&mut self, snapshot: SnapshotInfo, truncated: Position) {
        self.raw.mut_store().compacted(snapshot, truncated);
    }

    /// The metadata for a snapshot of the applied state.
    pub fn snapshot_info(&self) -> SnapshotInfo {
        let index = self.applied_index();
        #[cfg(feature = "planted")]
        let index = if is_planted(Fault::SnapshotOfWrongIndex) {
            self.last_index().min(index + 1)
        } else {
            index
        };
        let term = self.raw.raft.raft_log.term(index).unwrap_or(0);
        SnapshotInfo {
            position: Position { index, term },
            conf_state: self.conf(),
            roster: self.roster.clone(),
        }
    }

    /// The position up to which the log may be dropped after a snapshot. Keeps about `retain`
    /// bytes, or up to `most` for active peers that lag. Otherwise a member that catches up from a
    /// snapshot under load would immediately need another.
    pub fn compaction_point(&self, snapshot: Position, retain: u64, most: u64) -> Position {
        let peers = self.raw.raft.prs().iter();
        let needed = peers
            .filter(|(id, _)| self.is_leader() && self.is_heard(**id))
            .map(|(_, progress)| match progress.state {
                ProgressState::Probe => progress.next_idx.saturating_sub(1),
                ProgressState::Replicate => progress.matched,
                ProgressState::Snapshot => progress.pending_snapshot,
            })
            .min();
        let needed = needed.unwrap_or(u64::MAX);
        self.raw
            .store()
            .compaction_point(snapshot, retain, needed, most)
    }

    /// Whether anything was heard from this peer within the last election timeout.
    fn is_heard(&self, peer: u64) -> bool {
        let heard = self.heard.get(&peer).copied().unwrap_or(0);
        heard > 0 && self.now.saturating_sub(heard) <= self.election_ticks as u64
    }

    /// Applied bytes since the last snapshot was started.
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Resets [`Node::bytes_since_snapshot`].
    pub fn snapshot_begun(&mut self) {
        self.bytes_since_snapshot = 0;
    }

    /// Whether a peer needed a snapshot that is not there, since the last call.
    pub fn take_snapshot_wanted(&self) -> bool {
        self.raw.store().take_snapshot_wanted()
    }

    /// The hard state as it is on the disk, with the highest commit index that the log there
    /// reaches.
    pub fn durable_hard_state(&self) -> HardState {
        let log = &self.raw.raft.raft_log;
        let mut hard_state = self.durable.clone();
        hard_state.commit = hard_state.commit.max(log.committed.min(log.persisted));
        hard_state
    }

    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether this node leads and has applied an entry of its own term, so that its state is
    /// complete.
    pub fn is_ready(&self) -> bool {
        self.is_leader() && self.raw.raft.apply_to_current_term()
    }

    /// Leader, candidate or follower.
    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        }
    }

    /// The member that leads, as far as this node knows.
    pub fn leader(&self) -> Option<u64> {
        let leader = Some(self.raw.raft.leader_id).filter(|id| *id != raft::INVALID_ID);
        leader.map(member_of)
    }

    /// This member's raft id.
    pub fn raft_id(&self) -> u64 {
        self.raw.raft.id
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The highest committed index that this node knows of.
    pub fn committed_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// The highest applied index.
    pub fn applied_index(&self) -> u64 {
        self.raw.raft.raft_log.applied()
    }

    /// The last index of the log, durable or not.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// The first index of the log.
    pub fn first_index(&self) -> u64 {
        self.raw.store().truncated().index + 1
    }

    /// The index of the newest snapshot, 0 without one.
    pub fn snapshot_index(&self) -> u64 {
        self.raw
            .store()
            .snapshot()
            .map_or(0, |snapshot| snapshot.position.index)
    }

    /// Bytes of the log in memory.
    pub fn log_bytes(&self) -> u64 {
        self.raw.store().bytes()
    }

    /// All members, by raft ID.
    pub fn members(&self) -> Vec<MemberProgress> {
        let leads = self.is_leader();
        let conf = self.conf();
        let active = self.active();
        let describe = |peer: &Peer| {
            let id = peer.raft_id;
            let progress = self.raw.raft.prs().get(id).filter(|_| leads);
            MemberProgress {
                id: member_of(id),
                raft_id: id,
                address: peer.address.clone(),
                part: if conf.voters.contains(&id) {
                    VotingStatus::Voter
                } else if conf.voters_outgoing.contains(&id) {
                    VotingStatus::Leaving
                } else {
                    VotingStatus::Learner
                },
                matched: progress.map_or(0, |progress| progress.matched),
                recent_active: active.contains(&id),
            }
        };
        self.roster.peers().map(describe).collect()
    }
}
