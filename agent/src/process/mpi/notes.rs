//! What an MPI server reports, as JSON lines on its stdout.
//!
//! Stdout is a file, so the server never waits for the agent, and a restarted agent reads the notes
//! again. A note is written before the task gets its response, and is therefore there when the task
//! has exited.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{StepMpiStatus, StepTaskExit};

use crate::process::program::write_line;

/// Maximum length of a text for the user.
const TEXT_MAX: usize = 400;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    /// Tasks can connect.
    Ready,
    /// The task with this rank has started an MPI program.
    Started(u32),
    Finalized(u32),
    /// The step must end, with this status and for this reason.
    Abort(i32, String),
}

impl Note {
    pub(super) fn abort(rank: u32, status: i32, message: &str) -> Note {
        let reason = match printable(message).trim() {
            "" | "N/A" => format!("task {rank} called MPI_Abort with status {status}"),
            message => format!("task {rank} aborted: {message}"),
        };
        Note::Abort(status, reason)
    }

    /// Exits if the note cannot be stored, because the agent would then draw wrong conclusions.
    pub(super) fn write(&self) {
        if write_line(&mut std::io::stdout().lock(), self).is_err() {
            std::process::exit(1);
        }
    }
}

fn printable(text: &str) -> String {
    let shown = |character: char| {
        if character.is_control() {
            ' '
        } else {
            character
        }
    };
    text.chars().take(TEXT_MAX).map(shown).collect()
}

/// The agent's summary of the notes. Pure and bounded.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// How much of the file has been read.
    pub(crate) offset: u64,
    pub(crate) is_ready: bool,
    pub(crate) status: StepMpiStatus,
    /// For each rank of the node: how many programs it has started, and whether the last is
    /// unfinished.
    tasks: BTreeMap<u32, (u32, bool)>,
}

impl Notes {
    pub(crate) fn new(ranks: &[u32]) -> Notes {
        Notes {
            tasks: ranks.iter().map(|rank| (*rank, (0, false))).collect(),
            ..Notes::default()
        }
    }

    /// Takes the complete lines of what follows `offset`. Other lines than notes come from
    /// `libpmix`.
    pub(crate) fn read(&mut self, bytes: &[u8]) {
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        for line in lines.filter(|line| line.ends_with(b"\n")) {
            self.offset += line.len() as u64;
            if let Ok(note) = serde_json::from_slice(line) {
                self.take(note);
            }
        }
    }

    fn take(&mut self, note: Note) {
        match note {
            Note::Ready => self.is_ready = true,
            Note::Started(rank) => {
                if let Some(task) = self.tasks.get_mut(&rank) {
                    *task = (task.0.saturating_add(1), true);
                    self.status.starts = self.status.starts.max(task.0);
                }
            }
            Note::Finalized(rank) => {
                self.tasks.entry(rank).and_modify(|task| task.1 = false);
            }
            Note::Abort(status, reason) if self.status.abort_reason.is_empty() => {
                (self.status.abort_status, self.status.abort_reason) = (status, printable(&reason));
            }
            Note::Abort(..) => {}
        }
    }

    /// Adds what the task has done with MPI.
    pub(crate) fn complete(&self, exit: &mut StepTaskExit) {
        (exit.mpi_starts, exit.mpi_unfinished) =
            self.tasks.get(&exit.rank).copied().unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_notes_about_the_ranks_of_the_node_count() {
        let whole = "\"Ready\"\nnoise\n{\"Started\":4}\n{\"Started\":9}\n{\"Abort\":[3,\"a\\nb\"]}\n{\"Abort\":[1,\"later\"]}\n";
        let mut notes = Notes::new(&[4]);
        notes.read(format!("{whole}{{\"Finalized\":4}}").as_bytes());
        assert!(notes.is_ready && notes.offset == whole.len() as u64);
        assert_eq!(notes.tasks, [(4, (1, true))].into());
        assert_eq!(
            (
                notes.status.abort_status,
                notes.status.abort_reason.as_str()
            ),
            (3, "a b")
        );
    }
}
