//! The running tasks of an attempt on this node, each under its shim.

use std::collections::BTreeMap;

use tokio::task::JoinSet;

use crate::launch::Purpose;
use crate::process::shim::{Adopted, Control, ExitRecord, Handle, TaskLost};
use crate::rpc::steps::{Order, Steps};

/// How a task ended.
pub(super) type End = Result<ExitRecord, TaskLost>;

/// The running tasks. Dropping the set leaves them running.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    waiting: JoinSet<(String, End)>,
    /// With nothing to control: it has ended, and nobody has looked at that yet.
    running: BTreeMap<String, (Purpose, Option<Control>)>,
    known: BTreeMap<String, Purpose>,
    /// Supervises the tasks of steps, which only the orders for all tasks reach.
    pub(super) steps: Option<Steps>,
}

impl Tasks {
    /// Attends to a task that was started.
    pub(super) fn add(&mut self, name: &str, purpose: Purpose, mut handle: Handle) {
        self.running
            .insert(name.to_owned(), (purpose, Some(handle.control())));
        self.known.insert(name.to_owned(), purpose);
        let name = name.to_owned();
        self.waiting
            .spawn(async move { (name, handle.wait().await) });
    }

    /// Attends to a task that an earlier life of the agent started. Returns whether it was ever started.
    pub(super) fn adopt(&mut self, name: &str, purpose: Purpose, adopted: Adopted) -> bool {
        let end = match adopted {
            Adopted::Running(handle) => {
                // The file may have changed while no runner knew of the task.
                handle.control().reload_signals();
                self.add(name, purpose, handle);
                return true;
            }
            Adopted::NeverStarted => return false,
            Adopted::Ended(record) => Ok(record),
            Adopted::Lost(lost) => Err(lost),
        };
        let name = name.to_owned();
        self.known.insert(name.clone(), purpose);
        self.running.insert(name.clone(), (purpose, None));
        self.waiting.spawn(std::future::ready((name, end)));
        true
    }

    /// Whether a task of this name is or was attended to.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// What the end of a task means.
    pub(super) fn purpose(&self, name: &str) -> Option<Purpose> {
        self.known.get(name).copied()
    }

    /// How many tasks of this purpose run, or have ended and were not looked at.
    pub(super) fn count(&self, purpose: Purpose) -> usize {
        let all = self.running.values();
        all.filter(|(p, _)| *p == purpose).count()
    }

    /// Whether there is any of them.
    pub(super) fn any(&self, purpose: Purpose) -> bool {
        self.count(purpose) > 0
    }

    /// Whether anything runs but commands of people.
    pub(super) fn any_of_the_job(&self) -> bool {
        self.running.values().any(|(p, _)| *p != Purpose::Exec)
    }

    /// Whether there ever was a task whose end counts.
    pub(super) fn had_work(&self) -> bool {
        let counts = |p: &Purpose| matches!(p, Purpose::Work | Purpose::Follower);
        self.known.values().any(counts)
    }

    /// Whether any task was ever started.
    pub(super) fn had_any(&self) -> bool {
        !self.known.is_empty()
    }

    /// How many run.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// The next end of a task; `None` when none runs. Cancelling it loses nothing.
    pub(super) async fn next(&mut self) -> Option<(String, End)> {
        loop {
            match self.waiting.join_next().await? {
                Ok((name, end)) => {
                    self.running.remove(&name);
                    return Some((name, end));
                }
                // Only a runtime that shuts down cancels them.
                Err(_) => continue,
            }
        }
    }

    /// Asks those to end of which this is true; their shims kill them after the grace.
    pub(super) fn stop_if(&self, chosen: impl Fn(&str, Purpose) -> bool) {
        for (name, (purpose, control)) in &self.running {
            if let Some(control) = control
                && chosen(name, *purpose)
            {
                control.stop();
            }
        }
    }

    /// Ends the stdin of a task.
    pub(super) fn end_input(&self, name: &str) {
        if let Some((_, Some(control))) = self.running.get(name) {
            control.end_input();
        }
    }

    /// Asks all to end.
    pub(super) fn stop(&self) {
        self.stop_if(|_, _| true);
        self.steps.iter().for_each(|steps| steps.end(Order::Stop));
    }

    /// Makes all shims read their signal file again.
    pub(super) fn reload_signals(&self) {
        self.controls().for_each(Control::reload_signals);
        self.steps.iter().for_each(Steps::reload_signals);
    }

    /// Kills all.
    pub(super) fn kill(&self) {
        self.controls().for_each(Control::kill);
        self.steps.iter().for_each(|steps| steps.end(Order::Kill));
    }

    fn controls(&self) -> impl Iterator<Item = &Control> {
        self.running
            .values()
            .filter_map(|(_, control)| control.as_ref())
    }
}
