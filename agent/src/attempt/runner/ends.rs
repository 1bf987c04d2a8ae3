//! The one place where the tasks of an attempt end: evaluates what the monitor reports, and records
//! what failed on this node.
//!
//! | task | its failure |
//! |---|---|
//! | of a launcher | fails the attempt |
//! | of a step, or of `trainyard-run` | is kept in the status, and the schedulers weigh it if the job fails: see [`crate::attempt::failures`] |
//! | of `job exec` | concerns only its user |
//!
//! The node's memory, disk, GPUs and volumes are examined in the same way for the first two.

use trainyard_proto::v1::{BatchAiError, Subtasks};
use trainyard_shared::job::steps::add_totals;

use super::Runner;
use crate::attempt::ending::{Ended, Ending, Origin};
use crate::attempt::failures;
use crate::attempt::monitor::{Peer, Report};
use crate::attempt::problem::{Killed, Problem, node_name};
use crate::launch::slurm::{SCRIPT, settings_of};
use crate::launch::{Purpose, TaskPlan};
use crate::process::shim::ExitReason;

/// Lines about subtasks in the execution log, for each run of the agent. A script may start any
/// number of them.
const LOGGED_MAX: u32 = 200;
/// Unreachable nodes that the status names.
const UNREACHABLE_MAX: usize = 4;

/// What a report means for the attempt.
pub(super) enum Verdict {
    Continue,
    /// The attempt cannot continue.
    Fail(Problem),
    /// A task of the launcher has ended.
    Exited {
        name: String,
        exit_code: i32,
        problem: Option<Problem>,
    },
}

impl Runner {
    /// Evaluates a report. `plans`: the launcher's tasks on this node.
    pub(super) async fn evaluate(&mut self, plans: &[TaskPlan], report: Report) -> Verdict {
        // A restarted agent learns the secrets after it has opened the log.
        self.log.mask = self.mask();
        let ended = match report {
            Report::Ended(ended) => *ended,
            Report::Fault { step, message } => {
                let mut problem = Problem::node(&self.assignment, "a step", &message);
                self.blame_disk(&mut problem, 0).await;
                self.note_fault(step, problem);
                return Verdict::Continue;
            }
            Report::Background(_) => return Verdict::Continue,
            Report::BackgroundEnded(name, end) => {
                self.background_ended(&name, &end).await;
                return Verdict::Continue;
            }
            Report::Used(used) => {
                let totals = &mut self.progress.status.task_totals;
                *totals = add_totals(*totals, used);
                self.store();
                return Verdict::Continue;
            }
            Report::Peer(index, news) => return self.note_peer(index, news),
        };
        self.left.retain(|process| process.is_alive());
        self.left
            .extend(ended.end.iter().flat_map(|record| &record.leftover));
        match ended.origin {
            Origin::Step { .. } | Origin::Command => self.subtask_ended(ended).await,
            Origin::Exec => self.visit_ended(&ended.name, ended.end),
            Origin::MpiServer => {}
            Origin::Launcher => {
                if let Some(plan) = plans.iter().find(|plan| plan.name == ended.name) {
                    let (exit_code, problem) = self.judge(plan, &ended).await;
                    let name = ended.name;
                    self.log
                        .line(&format!("task {name} exited with status {exit_code}"));
                    return Verdict::Exited {
                        name,
                        exit_code,
                        problem,
                    };
                }
            }
        }
        Verdict::Continue
    }

    /// The exit status of a launcher's task, and its problem unless it succeeded.
    pub(super) async fn judge(&mut self, plan: &TaskPlan, ended: &Ended) -> (i32, Option<Problem>) {
        let record = ended.end.as_ref().ok();
        if self.progress.launched {
            self.count_run_time(record.and_then(|record| record.end_ns));
        }
        self.close_files(plan, &ended.end).await;
        let mut problem = ended.problem(&self.assignment, &plan.stderr);
        let Some(record) = record else {
            return (-1, problem);
        };
        if !self.progress.launched {
            // The job preparation does not pass through `evaluate`.
            self.left.extend(&record.leftover);
        }
        if plan.name == SCRIPT {
            self.progress.status.exit_signal = record.signal.unwrap_or_default();
        }
        self.warned |=
            record.warned && record.reason == ExitReason::Exited && self.progress.launched;
        // A server has no work of its own to finish. The followers of an elastic torchrun job do.
        let spec = self.assignment.spec.as_ref();
        let is_torchrun = spec.is_some_and(|spec| spec.torchrun_settings.is_some());
        if !record.overdue.is_empty() && (plan.purpose == Purpose::Work || is_torchrun) {
            self.killed.push(Killed {
                task: plan.name.clone(),
                processes: record.overdue.clone(),
            });
        }
        if let (Ending::Exited(exit_code), Some(problem)) = (ended.ending, &mut problem) {
            if !self.progress.prepared {
                let stderr = &plan.stderr;
                *problem =
                    Problem::preparation_failed(&self.assignment, stderr, exit_code, ended.time);
            }
            if !self.find_cause(problem, ended, &plan.stderr).await {
                self.wait_for_first_cause(problem, &plan.stderr).await;
            }
        }
        (record.exit_code, problem)
    }

    /// Adds what the node knows of the cause of a failure. Returns whether that is its memory, its
    /// disk or the job's container.
    async fn find_cause(&self, problem: &mut Problem, ended: &Ended, stderr: &str) -> bool {
        let record = ended.end.as_ref().ok();
        let has_exited = matches!(ended.ending, Ending::Exited(_));
        if has_exited && record.is_some_and(|record| record.out_of_memory) {
            problem.blame_memory(&self.assignment, self.has_reached_memory_limit());
            return true;
        }
        let written = record.map_or(0, |record| record.written_bytes);
        if self.blame_disk(problem, written).await {
            return true;
        }
        if Box::pin(self.blame_container(problem)).await {
            return true;
        }
        problem.note_old_driver();
        if has_exited {
            self.explain(problem, stderr).await;
        }
        false
    }

    async fn subtask_ended(&mut self, mut ended: Ended) {
        ended.ending = {
            let goal = self.goal.borrow();
            ended.ending.under_orders(goal.fence, goal.stop)
        };
        self.last_subtask = Some(ended.ending);
        failures::note_run(&mut self.progress.status.subtasks, &ended);
        let problem = ended.problem(&self.assignment, "");
        let is_new = || failures::is_new(&self.progress.status.subtasks, &ended);
        let Some(mut problem) = problem.filter(|_| is_new()) else {
            return;
        };
        self.find_cause(&mut problem, &ended, "").await;
        self.log_subtask(&problem.error.message);
        let subtasks = &mut self.progress.status.subtasks;
        failures::note_failure(subtasks, &self.assignment, &ended, problem);
        // Reported with the next change: the schedulers need it only when the attempt has ended.
        self.store();
    }

    fn note_fault(&mut self, step: Option<u32>, problem: Problem) {
        self.log_subtask(&problem.error.message);
        failures::note_fault(&mut self.progress.status.subtasks, step, problem);
        self.store();
    }

    fn log_subtask(&mut self, line: &str) {
        self.logged_subtasks = self.logged_subtasks.saturating_add(1);
        if self.logged_subtasks <= LOGGED_MAX {
            self.log.line(line);
        } else if self.logged_subtasks == LOGGED_MAX + 1 {
            self.log
                .line("further failures of steps and commands are not logged");
        }
    }

    fn note_peer(&mut self, index: u32, news: Peer) -> Verdict {
        let assignment = std::sync::Arc::clone(&self.goal.borrow().assignment);
        let peer = assignment.nodes.get(index as usize);
        let peer = peer.map_or("", |node| node.node.as_str());
        match news {
            Peer::Unreachable(why) => {
                let warning = Problem::unreachable(&assignment, peer, peer, &why).error;
                let (waiting, _) = self
                    .unreachable
                    .entry(index)
                    .or_insert((0, warning.clone()));
                *waiting += 1;
                if *waiting == 1 {
                    self.log_subtask(&warning.message);
                    self.report();
                }
            }
            Peer::NotAwaited => {
                let entry = self.unreachable.get_mut(&index);
                if let Some((waiting, _)) = entry {
                    *waiting -= 1;
                    if *waiting == 0 {
                        self.unreachable.remove(&index);
                        self.log_subtask(&format!("no longer waiting for {peer}"));
                        self.report();
                    }
                }
            }
            Peer::GivenUp(step, why) => {
                // A node that reaches none of several others is itself at fault.
                let others = assignment.nodes.len().saturating_sub(1);
                let is_isolated = others > 1 && self.unreachable.len() >= others;
                let own = node_name(&assignment);
                let blamed = if is_isolated { &own } else { peer };
                let problem = Problem::unreachable(&assignment, peer, blamed, &why);
                // In other jobs the step may be a visitor's, and the work may not depend on it.
                if settings_of(&assignment).is_some() {
                    return Verdict::Fail(problem);
                }
                self.note_fault(step, problem);
            }
        }
        Verdict::Continue
    }

    /// The subtasks as they are reported. Unreachable nodes are not stored, because a restarted
    /// agent tries them again.
    pub(super) fn reported_subtasks(&self) -> Option<Box<Subtasks>> {
        let warnings = self.unreachable.values().take(UNREACHABLE_MAX);
        let unreachable: Vec<BatchAiError> = warnings.map(|(_, warning)| warning.clone()).collect();
        let subtasks = Subtasks {
            unreachable,
            ..self.progress.status.subtasks.clone()
        };
        (subtasks != Subtasks::default()).then(|| Box::new(subtasks))
    }

    /// Whether a task has failed here, so that the GPUs must be examined.
    pub(super) fn has_failures(&self) -> bool {
        let status = &self.progress.status;
        !status.errors.is_empty()
            || !status.subtasks.failures.is_empty()
            || matches!(self.last_subtask, Some(Ending::Exited(_)))
    }

    /// Gives a node that has run only subtasks the exit status 0 if they succeeded, which shows the
    /// schedulers that the node works.
    pub(super) fn credit_subtasks(&mut self) {
        let has_own_result = self.tasks.had_work() || self.holds_allocation();
        if self.last_subtask == Some(Ending::Succeeded) && !has_own_result && !self.has_failures() {
            self.progress.status.exit_code.get_or_insert(0);
        }
    }
}
