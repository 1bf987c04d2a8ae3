//! The first node's record of an attempt's steps: one file for each open step, and one for the
//! history.
//!
//! A step is recorded before any of its tasks starts, and is closed before any of its files is
//! removed, so no task runs twice. The record never contains a command or an environment. Like the
//! rest of an attempt's record it is not synced.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use prost::Message;
use trainyard_proto::v1::{Step, StepPlan, StepTaskExit};

use crate::os::clock;
use crate::os::file::replace;

/// Steps that the status of an attempt lists.
const SHOWN_MAX: usize = 64;
/// Closed steps whose IDs are refused if a client sends them again.
const CLOSED_MAX: usize = 256;
const HISTORY: &str = "history";
const EXTENSION: &str = "step";

/// An open step.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(message, required, tag = "2")]
    pub(super) plan: StepPlan,
    #[prost(message, required, tag = "3")]
    pub(super) step: Step,
    /// The allocation of each of its nodes, by index. An elastic job can give an index to another
    /// node.
    #[prost(btree_map = "uint32, string", tag = "4")]
    pub(super) allocations: BTreeMap<u32, String>,
    /// Whether its client is on another node of the job.
    #[prost(bool, tag = "5")]
    pub(super) is_forwarded: bool,
}

#[derive(Clone, PartialEq, Message)]
struct History {
    #[prost(uint32, tag = "1")]
    next_number: u32,
    /// Ordered by number.
    #[prost(message, repeated, tag = "2")]
    latest: Vec<Step>,
    #[prost(string, repeated, tag = "3")]
    closed: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Ledger {
    dir: PathBuf,
    history: History,
    open: BTreeMap<String, Record>,
}

impl Ledger {
    pub(super) fn new(dir: PathBuf) -> Ledger {
        Ledger {
            dir,
            history: History::default(),
            open: BTreeMap::new(),
        }
    }

    /// Reads what was recorded before the agent restarted. Returns the IDs of the steps that still
    /// have a record.
    pub(super) fn load(&mut self) -> Vec<String> {
        let bytes = std::fs::read(self.dir.join(HISTORY)).unwrap_or_default();
        self.history = History::decode(bytes.as_slice()).unwrap_or_default();
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let records = files
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|it| it == EXTENSION))
            .filter_map(|path| Record::decode(std::fs::read(path).ok()?.as_slice()).ok());
        for record in records {
            let history = &mut self.history;
            history.next_number = history.next_number.max(record.plan.number + 1);
            if !history.closed.contains(&record.id) {
                self.show(record.step.clone());
            }
            self.open.insert(record.id.clone(), record);
        }
        self.open.keys().cloned().collect()
    }

    pub(super) fn get(&self, id: &str) -> Option<&Record> {
        self.open.get(id)
    }

    pub(super) fn is_closed(&self, id: &str) -> bool {
        self.history.closed.iter().any(|closed| closed == id)
    }

    /// The steps whose tasks have not all exited.
    pub(super) fn running(&self) -> impl Iterator<Item = &Record> + Clone {
        self.open.values().filter(|it| it.step.end_time.is_none())
    }

    /// For the status of the attempt.
    pub(super) fn latest(&self) -> Vec<Step> {
        self.history.latest.clone()
    }

    /// Numbers and records a new step.
    pub(super) fn add(&mut self, mut record: Record) -> io::Result<Record> {
        let number = self.history.next_number;
        let next = number.checked_add(1).ok_or(io::ErrorKind::QuotaExceeded)?;
        (record.plan.number, record.step.number) = (number, number);
        std::fs::create_dir_all(&self.dir)?;
        replace(&self.path(&record.id), &record.encode_to_vec())?;
        self.history.next_number = next;
        self.show(record.step.clone());
        self.open.insert(record.id.clone(), record.clone());
        Ok(record)
    }

    /// Notes that all tasks of a step have exited, unless that is known. `highest` is the exit with
    /// the highest status and the usage of all.
    pub(super) fn finish(&mut self, id: &str, highest: &StepTaskExit) -> Option<Step> {
        let step = &mut self.open.get_mut(id)?.step;
        let mut shown = self.history.latest.iter();
        // After a restart, only the history has the result of a closed step.
        if let Some(known) = shown.find(|it| it.number == step.number && it.end_time.is_some()) {
            step.clone_from(known);
        }
        if step.end_time.is_none() {
            step.end_time = Some(clock::wall());
            (step.exit_code, step.signal) = (highest.exit_code, highest.signal);
            step.usage = highest.usage;
            // While an agent is down, the client does not learn that the tasks have finished.
            step.timed_out &= highest.was_stopped;
        }
        let step = step.clone();
        self.show(step.clone());
        Some(step)
    }

    /// Notes that a running step has reached its time limit.
    pub(super) fn time_out(&mut self, id: &str) -> io::Result<()> {
        let path = self.path(id);
        let record = self.open.get_mut(id);
        let Some(record) = record.filter(|record| record.step.end_time.is_none()) else {
            return Ok(());
        };
        record.step.timed_out = true;
        replace(&path, &record.encode_to_vec())
    }

    /// From now on the step cannot be resumed.
    pub(super) fn close(&mut self, id: &str) -> io::Result<()> {
        if !self.is_closed(id) {
            let closed = &mut self.history.closed;
            closed.push(id.to_owned());
            closed.drain(..closed.len().saturating_sub(CLOSED_MAX));
        }
        self.store()
    }

    pub(super) fn store(&self) -> io::Result<()> {
        replace(&self.dir.join(HISTORY), &self.history.encode_to_vec())
    }

    /// Forgets a closed step of which no node has anything left.
    pub(super) fn remove(&mut self, id: &str) {
        self.open.remove(id);
        let _ = std::fs::remove_file(self.path(id));
    }

    fn show(&mut self, step: Step) {
        let latest = &mut self.history.latest;
        match latest.binary_search_by_key(&step.number, |it| it.number) {
            Ok(at) => latest[at] = step,
            Err(at) => latest.insert(at, step),
        }
        latest.drain(..latest.len().saturating_sub(SHOWN_MAX));
    }

    fn path(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.{EXTENSION}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(ledger: &mut Ledger, id: &str) -> u32 {
        let record = Record {
            id: id.to_owned(),
            ..Record::default()
        };
        ledger.add(record).unwrap().plan.number
    }

    fn exit(exit_code: i32) -> StepTaskExit {
        StepTaskExit {
            exit_code,
            ..StepTaskExit::default()
        }
    }

    #[test]
    fn numbers_and_results_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::new(dir.path().join("steps"));
        assert_eq!(add(&mut ledger, "closing"), 0);
        ledger.finish("closing", &exit(3));
        ledger.close("closing").unwrap();
        assert_eq!(add(&mut ledger, "running"), 1);

        let mut again = Ledger::new(dir.path().join("steps"));
        assert_eq!(again.load(), ["closing", "running"]);
        assert_eq!(again.latest(), ledger.latest());
        assert!(again.is_closed("closing") && !again.is_closed("running"));
        assert_eq!(again.finish("closing", &exit(137)).unwrap().exit_code, 3);
        assert_eq!(add(&mut again, "next"), 2);
    }

    #[test]
    fn a_step_times_out_only_if_a_task_was_stopped_and_a_restart_keeps_that() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::new(dir.path().to_owned());
        for id in ["finished", "stopped"] {
            add(&mut ledger, id);
            ledger.time_out(id).unwrap();
        }
        let mut again = Ledger::new(dir.path().to_owned());
        again.load();
        for (id, was_stopped) in [("finished", false), ("stopped", true)] {
            let highest = StepTaskExit {
                was_stopped,
                ..exit(0)
            };
            assert_eq!(again.finish(id, &highest).unwrap().timed_out, was_stopped);
        }
    }

    #[test]
    fn finished_steps_leave_a_bounded_history() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::new(dir.path().to_owned());
        for id in (0..300).map(|number| number.to_string()) {
            add(&mut ledger, &id);
            ledger.finish(&id, &exit(0));
            ledger.close(&id).unwrap();
            ledger.remove(&id);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        let numbers: Vec<u32> = ledger.latest().iter().map(|it| it.number).collect();
        assert_eq!(numbers, (236..300).collect::<Vec<_>>());
        assert_eq!(ledger.history.closed.len(), CLOSED_MAX);
        assert!(ledger.is_closed("299") && ledger.open.is_empty());
    }
}
