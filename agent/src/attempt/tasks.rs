//! The running tasks of an attempt on this node, each under its shim.

use std::collections::BTreeMap;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::monitor::{Control, Monitor, Report, Task};
use crate::attempt::steps::{Order, Steps};
use crate::launch::Purpose;

/// The running tasks. Dropping the set leaves them running.
#[derive(Debug)]
pub(super) struct Tasks {
    pub(super) monitor: Monitor,
    reports: mpsc::UnboundedReceiver<Report>,
    waiting: JoinSet<()>,
    /// A task without a control has exited, but its report has not been read yet.
    running: BTreeMap<String, (Purpose, Option<Control>)>,
    /// The tasks that have ended, and whose background processes are still running.
    background: BTreeMap<String, Option<Control>>,
    known: BTreeMap<String, Purpose>,
    /// Supervises the tasks of steps, which only the orders for all tasks reach. Their ends are
    /// reported like all others.
    pub(super) steps: Option<Steps>,
}

impl Tasks {
    pub(super) fn new((monitor, reports): (Monitor, mpsc::UnboundedReceiver<Report>)) -> Tasks {
        Tasks {
            monitor,
            reports,
            waiting: JoinSet::new(),
            running: BTreeMap::new(),
            background: BTreeMap::new(),
            known: BTreeMap::new(),
            steps: None,
        }
    }

    /// Supervises a new task.
    pub(super) fn add(&mut self, purpose: Purpose, task: Task) {
        let name = task.name().to_owned();
        let mut control = task.control();
        if task.has_left_background() {
            self.background.insert(name.clone(), control.take());
        }
        self.running.insert(name.clone(), (purpose, control));
        self.known.insert(name, purpose);
        self.waiting.spawn(task.supervise());
    }

    /// Supervises a task that an earlier agent started.
    pub(super) fn adopt(&mut self, purpose: Purpose, task: Task) {
        // The file may have changed while no runner knew of the task.
        task.control().iter().for_each(Control::reload_signals);
        self.add(purpose, task);
    }

    /// Whether a task of this name is or was attended to.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// What the end of a task means.
    pub(super) fn purpose(&self, name: &str) -> Option<Purpose> {
        self.known.get(name).copied()
    }

    /// Counts the running tasks of a purpose, including those whose exit has not been read yet.
    pub(super) fn count(&self, purpose: Purpose) -> usize {
        let all = self.running.values();
        all.filter(|(p, _)| *p == purpose).count()
    }

    /// Whether there is any of them.
    pub(super) fn any(&self, purpose: Purpose) -> bool {
        self.count(purpose) > 0
    }

    /// Whether any task other than a `job exec` command is running.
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

    /// The names of the tasks that have ended, and whose background processes are still running.
    pub(super) fn with_background(&self) -> impl Iterator<Item = &str> {
        self.background.keys().map(String::as_str)
    }

    pub(super) fn stop_background(&self) {
        self.background.values().flatten().for_each(Control::stop);
    }

    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    /// The monitor's next report. Cancelling it loses nothing.
    pub(super) async fn next(&mut self) -> Report {
        match self.reports.recv().await {
            Some(report) => self.take(report),
            // The monitor is a field of this set.
            None => std::future::pending().await,
        }
    }

    /// The next report, if there is one now.
    pub(super) fn try_next(&mut self) -> Option<Report> {
        let report = self.reports.try_recv().ok()?;
        Some(self.take(report))
    }

    fn take(&mut self, report: Report) -> Report {
        match &report {
            Report::Ended(ended) => drop(self.running.remove(&ended.name)),
            Report::Background(name) => {
                let control = self.running.get_mut(name).and_then(|task| task.1.take());
                self.background.entry(name.clone()).or_insert(control);
            }
            Report::BackgroundEnded(name, _) => drop(self.background.remove(name)),
            Report::Used(_) | Report::Fault { .. } | Report::Peer(..) => {}
        }
        while self.waiting.try_join_next().is_some() {}
        report
    }

    /// Stops the chosen tasks. Their shims kill them after the grace period.
    pub(super) fn stop_if(&self, chosen: impl Fn(&str, Purpose) -> bool) {
        for (name, (purpose, control)) in &self.running {
            if let Some(control) = control
                && chosen(name, *purpose)
            {
                control.stop();
            }
        }
    }

    pub(super) fn end_input(&self, name: &str) {
        if let Some((_, Some(control))) = self.running.get(name) {
            control.end_input();
        }
    }

    /// Kills a task that Trainyard can no longer serve.
    pub(super) fn abort(&self, name: &str, why: String) {
        if let Some((_, Some(control))) = self.running.get(name) {
            control.abort(why);
        }
    }

    /// Stops all tasks gracefully, including those of steps.
    pub(super) fn stop(&self) {
        self.stop_if(|_, _| true);
        self.steps.iter().for_each(|steps| steps.end(Order::Stop));
    }

    /// Makes all shims read their signal file again.
    pub(super) fn reload_signals(&self) {
        self.controls().for_each(Control::reload_signals);
        self.steps.iter().for_each(Steps::reload_signals);
    }

    pub(super) fn kill(&self) {
        self.controls().for_each(Control::kill);
        self.background.values().flatten().for_each(Control::kill);
        self.steps.iter().for_each(|steps| steps.end(Order::Kill));
    }

    fn controls(&self) -> impl Iterator<Item = &Control> {
        self.running
            .values()
            .filter_map(|(_, control)| control.as_ref())
    }
}
