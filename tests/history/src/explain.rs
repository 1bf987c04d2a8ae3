//! Explains in readable text why a history is not linearizable.

use std::fmt::{self, Debug, Display};

use crate::search::{Entry, Stuck};

/// An answer that no order of the calls explains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// What the operations act on.
    pub key: String,
    /// Number of the call that got the answer.
    pub call: usize,
    /// The call and its answer.
    pub answer: String,
    /// States that the calls before it can have left; the answer fits none of them.
    pub states: Vec<String>,
    /// Calls that ran at the same time or have no answer, and may have come in between.
    pub concurrent: Vec<String>,
    /// The last calls before it, in an order that explains their answers.
    pub before: Vec<String>,
    /// How many more there were.
    pub omitted: usize,
}

impl Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "not linearizable: {}", self.key)?;
        writeln!(out, "no order of the calls explains this answer:")?;
        writeln!(out, "  {}", self.answer)?;
        writeln!(out, "the state can only have been:")?;
        for state in &self.states {
            writeln!(out, "  {state}")?;
        }
        if !self.concurrent.is_empty() {
            writeln!(out, "calls that may have come just before it, or later:")?;
        }
        for call in &self.concurrent {
            writeln!(out, "  {call}")?;
        }
        if !self.before.is_empty() {
            writeln!(out, "an order that explains what came before:")?;
        }
        if self.omitted > 0 {
            writeln!(out, "  ({} earlier calls)", self.omitted)?;
        }
        for call in &self.before {
            writeln!(out, "  {call}")?;
        }
        Ok(())
    }
}

/// Puts into words where a search got stuck.
pub(crate) fn describe<O: Debug, A: Debug, S: Debug>(
    key: &impl Debug,
    entries: &[Entry<'_, O, A>],
    stuck: Stuck<S>,
) -> Violation {
    let name = |place: &usize| entries.get(*place).map(line).unwrap_or_default();
    let names = |places: &[usize]| places.iter().map(name).collect();
    Violation {
        key: format!("{key:?}"),
        call: entries.get(stuck.entry).map_or(0, |entry| entry.call),
        answer: name(&stuck.entry),
        states: stuck
            .states
            .iter()
            .map(|state| format!("{state:?}"))
            .collect(),
        concurrent: names(&stuck.beside),
        before: names(&stuck.before),
        omitted: stuck.omitted,
    }
}

fn line<O: Debug, A: Debug>(entry: &Entry<'_, O, A>) -> String {
    let Entry {
        call,
        client,
        op,
        answer,
        ..
    } = entry;
    match answer {
        Some(answer) => format!("call {call}, client {client}: {op:?} -> {answer:?}"),
        None => format!("call {call}, client {client}: {op:?} -> unknown"),
    }
}
