//! The state machine that the replicated log drives: it decodes commands, applies them to the
//! core's state, and notifies subscribers.
//!
//! It runs only on the replication thread and must never wait: publishing only wakes readers, and
//! the lock is held for one batch of entries. An unknown command stops the scheduler with an error,
//! because skipping it would make this state differ from the others.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock};

use prost::Message as _;
use trainyard_core::levels::Level;
use trainyard_core::{Change, EventKind, Refusal, Reply, SnapshotError, State};
use trainyard_proto::v1::WatchEventType;
use trainyard_replication::{AppliedEntry, Encode, StateMachine};
use trainyard_store::v1::Command;

use crate::replica::changes::Changes;
use crate::replica::events::Event;

/// What became of a command.
pub type Decision = Result<Reply, Refusal>;

/// The state that all readers share. Only [`Machine`] writes it.
pub type SharedState = Arc<RwLock<State>>;

/// Applies the commands of the log to the state.
#[derive(Debug)]
pub struct Machine {
    state: SharedState,
    changes: Arc<Changes>,
    /// The newest feature level that this member applies.
    knows: Level,
}

impl Machine {
    /// An empty state, and the handle by which others read it.
    pub fn new(changes: Arc<Changes>) -> (Self, SharedState) {
        Self::knowing(Level::NEWEST, changes)
    }

    /// As [`Machine::new`], for a member that holds the site at a lower level.
    pub fn knowing(knows: Level, changes: Arc<Changes>) -> (Self, SharedState) {
        let state = SharedState::default();
        let machine = Self {
            state: Arc::clone(&state),
            changes,
            knows,
        };
        (machine, state)
    }
}

impl StateMachine for Machine {
    type Outcome = Decision;

    fn apply(&mut self, entries: &[AppliedEntry<'_>]) -> Vec<Decision> {
        // Decoded before the lock is taken, so that readers wait only for the applying itself.
        let commands = entries
            .iter()
            .map(|entry| decode(self.knows, entry.index, entry.command))
            .collect::<Result<Vec<Command>, String>>();
        let commands = match commands {
            Ok(commands) => commands,
            Err(why) => {
                tracing::error!(
                    why,
                    "the log contains an entry that this release cannot apply; this scheduler is stopping"
                );
                // Its end repeats it; there is only one.
                let _ = self.changes.halted.set(why);
                // Fewer outcomes than entries ends replication on this member, and with it the
                // daemon.
                return Vec::new();
            }
        };
        let mut changes: Vec<Change> = Vec::new();
        let mut events: Vec<Event> = Vec::new();
        let mut decisions = Vec::with_capacity(entries.len());
        let level;
        {
            let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
            for (entry, command) in entries.iter().zip(&commands) {
                let outcome = state.apply(entry.index, command);
                self.changes
                    .digests
                    .note(&state, command.time.unwrap_or_default().seconds);
                let user = command
                    .caller
                    .as_ref()
                    .map(|caller| Arc::<str>::from(&*caller.user));
                let attempts = &self.changes.attempts;
                attempts.count(command.time.as_ref(), &outcome.attempts);
                changes.extend(outcome.changes);
                events.extend(outcome.events.into_iter().map(|event| Event {
                    revision: entry.index,
                    time: command.time,
                    kind: event_type(event.kind),
                    name: event.name,
                    summary: event.summary,
                    user: user.clone(),
                }));
                decisions.push(outcome.reply);
            }
            level = state.feature_level();
            if changes.contains(&Change::Certificates) {
                self.changes.revoke(state.revocations());
            }
        }
        changes.sort_unstable();
        changes.dedup();
        if let Some(last) = entries.last() {
            self.changes.events.append(last.index, events);
        }
        self.changes.publish(&changes);
        self.changes.at_level(level);
        decisions
    }

    fn capture(&self) -> Encode {
        let state = self
            .state
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .capture();
        let changes = Arc::clone(&self.changes);
        Box::new(move || {
            let bytes = state.to_snapshot();
            changes.state_bytes.store(bytes.len(), Ordering::Relaxed);
            bytes
        })
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        let restored = State::from_snapshot(bytes).map_err(|e| e.to_string())?;
        if restored.index() > index {
            return Err(format!(
                "the snapshot has index {}, but the log expects index {index}",
                restored.index()
            ));
        }
        let level = restored.feature_level();
        if !self.knows.supports(level) {
            let newer = SnapshotError::Newer {
                found: level,
                known: self.knows,
            };
            // During startup the error is returned; a running daemon exits with this text.
            let _ = self.changes.halted.set(newer.to_string());
            return Err(newer.to_string());
        }
        self.changes.revoke(restored.revocations());
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = restored;
        self.changes
            .state_bytes
            .store(bytes.len(), Ordering::Relaxed);
        self.changes.publish_all(index);
        self.changes.at_level(level);
        Ok(())
    }
}

fn event_type(kind: EventKind) -> WatchEventType {
    match kind {
        EventKind::Created => WatchEventType::Created,
        EventKind::Updated => WatchEventType::Updated,
        EventKind::Deleted => WatchEventType::Deleted,
    }
}

fn decode(knows: Level, index: u64, bytes: &[u8]) -> Result<Command, String> {
    let command = Command::decode(bytes)
        .map_err(|e| format!("the command at index {index} of the log cannot be read: {e}"))?;
    let needed = Level::new(command.format);
    if !knows.supports(needed) {
        return Err(format!(
            "the command at index {index} of the log needs {needed}, but this release supports only up to level {}: start the release \
             that this scheduler ran before, or a newer one",
            knows.number()
        ));
    }
    if command.kind.is_none() {
        return Err(format!(
            "the command at index {index} of the log has a type that this release does not know: start the release that wrote it"
        ));
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_core::levels;
    use trainyard_proto::v1::Workspace;
    use trainyard_store::v1::{CreateWorkspace, RaiseFeatureLevel, command::Kind};

    fn create(format: u32, name: &str) -> Vec<u8> {
        Command {
            format,
            time: Some(prost_types::Timestamp::default()),
            caller: None,
            kind: Some(Kind::CreateWorkspace(CreateWorkspace {
                workspace: Some(Workspace {
                    name: name.to_owned(),
                    uid: "u".into(),
                    ..Workspace::default()
                }),
                request_id: String::new(),
            })),
            request_id: String::new(),
        }
        .encode_to_vec()
    }

    fn entry(index: u64, command: &[u8]) -> AppliedEntry<'_> {
        AppliedEntry {
            index,
            term: 1,
            command,
        }
    }

    #[test]
    fn commands_are_applied_and_survive_a_snapshot() {
        let (mut machine, state) = Machine::new(Arc::default());
        let (a, b) = (create(1, "workspaces/a"), create(1, "workspaces/a"));
        let decisions = machine.apply(&[entry(3, &a), entry(4, &b)]);
        assert!(decisions[0].is_ok() && decisions[1].is_err());
        let bytes = machine.capture()();
        let (mut other, copy) = Machine::new(Arc::default());
        other.restore(4, &bytes).unwrap();
        assert_eq!(*state.read().unwrap(), *copy.read().unwrap());
    }

    #[test]
    fn an_unknown_command_stops_the_member_and_changes_nothing() {
        let (mut machine, state) = Machine::new(Arc::default());
        let good = create(1, "workspaces/a");
        let mut unknown = Command {
            format: 1,
            ..Command::default()
        }
        .encode_to_vec();
        // Field 2000, which no kind has.
        unknown.extend_from_slice(&[0x82, 0x7d, 0x00]);
        for (bad, word) in [
            (create(999, "workspaces/b"), "feature level 999"),
            (unknown, "a type that this release does not know"),
            (vec![0xff], "read"),
        ] {
            assert!(machine.apply(&[entry(1, &good), entry(2, &bad)]).is_empty());
            let error = decode(Level::NEWEST, 2, &bad).unwrap_err();
            assert!(error.contains(word), "{error}");
        }
        assert_eq!(state.read().unwrap().index(), 0);
    }

    #[test]
    fn an_older_release_stops_where_the_group_has_risen_above_it() {
        let raise = levels::command(
            Kind::RaiseFeatureLevel(RaiseFeatureLevel {
                level: Level::NEWEST.number(),
            }),
            prost_types::Timestamp::default(),
        )
        .encode_to_vec();
        let changes = Arc::new(Changes::default());
        let (mut new, _) = Machine::new(Arc::clone(&changes));
        assert_eq!(new.apply(&[entry(1, &raise)]), [Ok(Reply::None)]);
        assert_eq!(*changes.level.borrow(), Level::NEWEST);

        let changes = Arc::new(Changes::default());
        let (mut old, state) = Machine::knowing(Level::FLOOR, Arc::clone(&changes));
        assert!(old.apply(&[entry(1, &raise)]).is_empty());
        assert!(changes.halted.get().unwrap().contains("start the release"));
        let refused = old.restore(1, &new.capture()()).unwrap_err();
        assert!(refused.contains(&Level::NEWEST.to_string()), "{refused}");
        assert_eq!(*state.read().unwrap(), State::default());
    }
}
