//! The work that a node returns. The parent module defines the order in which it must be done.
//!
//! New work is returned while earlier work is still running. A hung disk or a slow command delays
//! only the work that depends on it, never ticks or heartbeats.

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeV2, Entry, EntryType, HardState, Message, MessageType, Snapshot,
};

use super::Node;
use crate::decode;
use crate::error::ProposeError;
use crate::membership::Roster;
use crate::node::log_view::cost;
use crate::store::{Position, SnapshotInfo};

/// A message for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outbound {
    /// The member to send it to.
    pub to: u64,
    /// Already encoded for the transport.
    pub payload: Payload,
}

/// A message in raft-rs's encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// An ordinary message.
    Message(Bytes),
    /// Announces the snapshot at this index. The store's snapshot must be streamed with it, and the
    /// outcome reported with [`Node::report_snapshot`].
    Snapshot(Bytes, u64),
}

/// What must be durable before [`Node::persisted`].
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    /// An increasing number that identifies the write.
    pub number: u64,
    /// Included even if it has not changed.
    pub hard_state: HardState,
    /// Entries; they replace everything from their first index on.
    pub entries: Vec<Entry>,
    /// A snapshot from a peer, which replaces the whole log and comes before `entries`.
    pub snapshot: Option<SnapshotInfo>,
}

/// One command to apply.
#[derive(Debug)]
pub struct Committed<P> {
    /// Its index in the log.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The command.
    pub command: Bytes,
    /// The token, if it was proposed here.
    pub token: Option<P>,
}

/// Entries to apply. Batches must be applied in the order in which they are returned.
#[derive(Debug)]
pub struct Batch<P> {
    /// The state machine must be restored from this snapshot first, which is on the disk.
    pub snapshot: Option<SnapshotInfo>,
    /// Commands to apply, in order.
    pub committed: Vec<Committed<P>>,
    /// What to pass to [`Node::applied`] then.
    pub end: BatchEnd,
}

/// The log position after a [`Batch`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchEnd {
    /// The highest index in it.
    pub index: u64,
    /// The size of the batch's log entries.
    pub bytes: u64,
}

/// What may be done now.
#[derive(Debug)]
pub struct Work<P> {
    /// To be sent.
    pub messages: Vec<Outbound>,
    /// To be written and synced; later ones after earlier ones.
    pub write: Option<Write>,
    /// To be applied, in order.
    pub batches: Vec<Batch<P>>,
}

/// A write that is not yet durable, and the work that depends on it.
pub(super) struct Unwritten<P> {
    number: u64,
    hard_state: HardState,
    snapshot: Option<SnapshotInfo>,
    messages: Vec<Outbound>,
    batches: Vec<Batch<P>>,
}

impl<P, R> Node<P, R> {
    /// Whether there is work.
    pub fn has_ready(&self) -> bool {
        !self.removed && self.raw.has_ready()
    }

    /// Hands out work. The node takes further input at once, whether the work is done or not.
    pub fn ready(&mut self) -> Work<P> {
        let mut ready = self.raw.ready();
        let number = ready.number();
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, state.index);
        }
        let (early, late) = (ready.take_messages(), ready.take_persisted_messages());
        let entries = ready.take_entries();
        let committed = ready.take_committed_entries();
        let snapshot = Some(ready.snapshot())
            .filter(|snapshot| !snapshot.is_empty())
            .map(|snapshot| self.snapshot_from_peer(snapshot));
        let must = ready.must_sync() || !entries.is_empty() || snapshot.is_some();
        let log = self.raw.mut_store();
        if let Some(info) = &snapshot {
            log.replaced(info.clone());
            // The snapshot supersedes pending membership changes.
            self.membership.clear();
        }
        log.append(entries.clone());
        self.raw.advance_append_async(ready);

        // A removed member may exit once it hears that the change is committed. A member that
        // forgot the commit in a restart would then wait for its vote, so the commit is made
        // durable before it is sent or applied.
        let tells = self.changes_since(self.durable.commit);
        let written = self
            .unwritten
            .back()
            .map_or(&self.durable, |write| &write.hard_state);
        let must = must || (tells && self.changes_since(written.commit));
        let mut batches = Vec::new();
        let end = committed.last().map(|entry| entry.index);
        if let Some(index) = end.or(snapshot.as_ref().map(|info| info.position.index)) {
            let bytes = committed.iter().map(cost).sum();
            let committed = committed.into_iter();
            batches.push(Batch {
                snapshot: snapshot.clone(),
                committed: committed.filter_map(|entry| self.commit(entry)).collect(),
                end: BatchEnd { index, bytes },
            });
        }
        let waits = tells || snapshot.is_some();
        let write = must.then(|| Write {
            number,
            hard_state: self.hard_state(),
            entries,
            snapshot,
        });
        if let Some(write) = &write {
            self.unwritten.push_back(Unwritten {
                number,
                hard_state: write.hard_state.clone(),
                snapshot: write.snapshot.clone(),
                messages: Vec::new(),
                batches: Vec::new(),
            });
        }
        self.last_ready = number;
        let in_order = self.unwritten.iter().any(|write| !write.batches.is_empty());
        let (durable, mut messages) = (&self.durable, Vec::new());
        match self.unwritten.back_mut() {
            None => {
                messages.extend(early.into_iter().chain(late).filter_map(encode));
                self.raw.on_persist_ready(number);
            }
            Some(last) => {
                let held = late.into_iter().map(|message| (message, true));
                for (message, held) in early.into_iter().map(|m| (m, tells)).chain(held) {
                    let (message, held) = if held {
                        heartbeat(message, durable)
                    } else {
                        (message, false)
                    };
                    let list = if held {
                        &mut last.messages
                    } else {
                        &mut messages
                    };
                    list.extend(encode(message));
                }
                if waits || in_order {
                    last.batches.append(&mut batches);
                }
            }
        }
        // Readers may have waited for the end of a round.
        self.settle();
        Work {
            messages,
            write,
            batches,
        }
    }

    /// The write of this number is durable, and all before it.
    pub fn persisted(&mut self, number: u64) -> Work<P> {
        let mut work = Work {
            messages: Vec::new(),
            write: None,
            batches: Vec::new(),
        };
        let covered = |write: &Unwritten<P>| write.number <= number;
        while self.unwritten.front().is_some_and(covered)
            && let Some(write) = self.unwritten.pop_front()
        {
            self.durable = write.hard_state;
            if let Some(info) = write.snapshot {
                self.regroup(&info.conf_state, Some(info.roster));
            }
            work.messages.extend(write.messages);
            work.batches.extend(write.batches);
        }
        // Work that was returned after the last write needs no write of its own.
        let number = if self.unwritten.is_empty() {
            self.last_ready
        } else {
            number
        };
        self.raw.on_persist_ready(number);
        self.settle();
        work
    }

    /// Whether a membership change after this index is committed.
    fn changes_since(&self, index: u64) -> bool {
        let committed = self.committed_index();
        index < committed && self.raw.store().changes_group(index + 1..=committed)
    }

    fn hard_state(&self) -> HardState {
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::ForgetVote) {
            return HardState {
                vote: 0,
                ..self.raw.raft.hard_state()
            };
        }
        self.raw.raft.hard_state()
    }

    fn commit(&mut self, entry: Entry) -> Option<Committed<P>> {
        let mut token = None;
        while self
            .inflight
            .front()
            .is_some_and(|front| front.index <= entry.index)
            && let Some(front) = self.inflight.pop_front()
        {
            let own = front.index == entry.index
                && self.inflight_term == entry.term
                && entry.context == front.id.to_le_bytes()[..];
            if own {
                token = Some(front.token);
            } else {
                // Another entry took its place in the log, so it will never be applied.
                let leader = self.leader();
                let answer = (front.token, ProposeError::NotLeader { leader });
                self.answers.proposals.push(answer);
            }
        }
        match entry.entry_type {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.membership.push_back(entry);
                return None;
            }
        }
        // A new leader's first entry is empty and means nothing to the state machine.
        (!entry.data.is_empty()).then(|| Committed {
            index: entry.index,
            term: entry.term,
            command: entry.data,
            token,
        })
    }

    /// Reports that the state machine has reached `end`.
    pub fn applied(&mut self, end: BatchEnd) {
        self.bytes_since_snapshot += end.bytes;
        let covered = |entry: &Entry| entry.index <= end.index;
        while self.membership.front().is_some_and(covered)
            && let Some(entry) = self.membership.pop_front()
        {
            self.apply_membership(&entry);
        }
        self.raw.advance_apply_to(end.index);
        self.move_on(false);
        self.settle();
    }

    /// Extracts the metadata of a peer's snapshot.
    fn snapshot_from_peer(&self, snapshot: &Snapshot) -> SnapshotInfo {
        let metadata = snapshot.get_metadata();
        let conf_state = metadata.get_conf_state().clone();
        let mut roster = Roster::decode(&snapshot.data).unwrap_or_default();
        roster.fit(&conf_state);
        roster.complete(&self.roster);
        SnapshotInfo {
            position: Position {
                index: metadata.index,
                term: metadata.term,
            },
            conf_state,
            roster,
        }
    }

    fn apply_membership(&mut self, entry: &Entry) {
        let applied = match entry.entry_type {
            EntryType::EntryNormal => return,
            EntryType::EntryConfChange => decode::parse::<ConfChange>(&entry.data)
                .map_err(raft::Error::from)
                .and_then(|change| Ok((self.raw.apply_conf_change(&change)?, Bytes::new()))),
            EntryType::EntryConfChangeV2 => decode::parse::<ConfChangeV2>(&entry.data)
                .map_err(raft::Error::from)
                .and_then(|change| Ok((self.raw.apply_conf_change(&change)?, change.context))),
        };
        match applied {
            Ok((conf, context)) => {
                let roster = Some(context).filter(|context| !context.is_empty());
                let roster = roster.and_then(|context| Roster::decode(&context));
                self.regroup(&conf, roster);
            }
            Err(error) => {
                tracing::error!(%error, index = entry.index, "a membership change was not applied");
            }
        }
    }
}

/// Heartbeats and their responses need not wait for a write if their term is durable, but then must
/// not announce a commit index that is not. Also returns whether the message must still wait.
fn heartbeat(mut message: Message, durable: &HardState) -> (Message, bool) {
    let beats = matches!(
        message.msg_type,
        MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
    );
    let goes = beats && message.term == durable.term;
    if goes {
        message.commit = message.commit.min(durable.commit);
    }
    (message, !goes)
}

fn encode(message: Message) -> Option<Outbound> {
    let bytes = match message.write_to_bytes() {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) => {
            // Happens only above 2 GiB, which the size limits prevent.
            tracing::error!(%error, "a message could not be encoded");
            return None;
        }
    };
    let payload = match message.msg_type {
        MessageType::MsgSnapshot => {
            Payload::Snapshot(bytes, message.get_snapshot().get_metadata().index)
        }
        _ => Payload::Message(bytes),
    };
    Some(Outbound {
        to: message.to,
        payload,
    })
}
