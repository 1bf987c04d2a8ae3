//! Decides which signals the tasks of a step get, what `srun` reports, and its exit status. Pure:
//! the caller passes the time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use trainyard_proto::v1::{StepBegin, StepMpiStatus, StepTaskExit};

use crate::signals::exit_status;

/// The shortest time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(30);
/// The same after `--wait`, which was the tasks' time to finish.
const SHORT_GRACE: Duration = Duration::from_secs(5);
/// Signals to `srun` within this time belong together.
const REPEAT: Duration = Duration::from_secs(1);

/// The options that concern the end of a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// The job's grace time, if `srun` runs inside the job.
    pub(super) job_grace: Duration,
    pub(super) kill_on_bad_exit: bool,
    /// After the first exit.
    pub(super) wait: Option<Duration>,
    pub(super) time_limit: Option<Duration>,
    /// Whether the first Ctrl-C already reaches the tasks.
    pub(super) interrupt_at_once: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass a signal on to the tasks.
    Forward(Signal),
    /// Send a signal, unless the job is stopping: the tasks then keep their grace period.
    Stop(Signal),
    /// Print a line, unless `--quiet` was given.
    Note(String),
    Error(String),
    /// Exit without waiting for the tasks.
    Quit(u8),
}

/// What the steps in the components of a heterogeneous job tell each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) has_exit: bool,
    /// All tasks must be terminated.
    pub(super) is_over: bool,
}

#[derive(Debug, Default)]
pub(super) struct Policy {
    rules: Rules,
    /// Of this step, and of those in other components.
    pub(super) progress: Progress,
    /// `JOB.STEP`, once it is known.
    step: String,
    task_nodes: Vec<String>,
    exited: BTreeSet<u32>,
    highest: u8,
    limit_at: Option<Instant>,
    wait_until: Option<Instant>,
    kill_at: Option<Instant>,
    is_terminating: bool,
    /// Whether the step is stopped because of its time limit.
    pub(super) has_timed_out: bool,
    interrupted_at: Option<Instant>,
    has_forwarded_interrupt: bool,
    aborted_at: Option<Instant>,
    has_lost_output: bool,
    /// The most MPI programs that a task has started.
    mpi_starts: u32,
    /// The fewest that a task had started when it exited, with its rank and status.
    fewest_mpi_starts: Option<(u32, u32, i32)>,
    /// The status of the task that ended an MPI step.
    mpi_status: Option<u8>,
    /// The first task that succeeded without `MPI_Finalize`, and when to say that others may be
    /// waiting for it.
    unfinished_rank: Option<u32>,
    warn_at: Option<Instant>,
}

impl Policy {
    pub(super) fn new(rules: Rules) -> Policy {
        Policy {
            rules,
            ..Policy::default()
        }
    }

    pub(super) fn start(&mut self, job: u32, begin: &StepBegin, now: Instant) {
        self.step = format!("{job}.{}", begin.number);
        self.task_nodes.clone_from(&begin.task_nodes);
        self.limit_at = self
            .rules
            .time_limit
            .and_then(|limit| now.checked_add(limit));
    }

    /// An exit that is repeated after a broken stream has no effect.
    pub(super) fn exit(&mut self, exit: &StepTaskExit, now: Instant) -> Vec<Action> {
        if !self.exited.insert(exit.rank) {
            return Vec::new();
        }
        self.count_status(exit.exit_code);
        self.note_exit(now);
        let mut actions = self.report(exit, now);
        let own = (exit.mpi_starts, exit.rank, exit.exit_code);
        self.fewest_mpi_starts.take_if(|fewest| own.0 < fewest.0);
        self.fewest_mpi_starts.get_or_insert(own);
        if exit.mpi_unfinished && exit.exit_code != 0 {
            let reason = format!("task {} failed before MPI_Finalize", exit.rank);
            actions.extend(self.end_mpi(&reason, exit.exit_code, now + self.grace()));
        } else if exit.mpi_unfinished && self.unfinished_rank.is_none() {
            (self.unfinished_rank, self.warn_at) = (Some(exit.rank), Some(now + SHORT_GRACE));
        }
        actions.extend(self.check_mpi_start(now));
        actions
    }

    fn note_exit(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.progress.has_exit, true) {
            self.wait_until = self.rules.wait.and_then(|wait| now.checked_add(wait));
        }
    }

    /// The step in another component has made progress.
    pub(super) fn follow(&mut self, others: Progress, now: Instant) -> Vec<Action> {
        if others.has_exit {
            self.note_exit(now);
        }
        if !others.is_over || self.progress.is_over {
            Vec::new()
        } else if self.task_nodes.is_empty() {
            vec![Action::Quit(1)]
        } else {
            self.terminate("it has ended in another component", now + self.grace())
        }
    }

    /// A node reports what its tasks have done with MPI.
    pub(super) fn mpi(&mut self, status: &StepMpiStatus, now: Instant) -> Vec<Action> {
        self.mpi_starts = self.mpi_starts.max(status.starts);
        if status.abort_reason.is_empty() {
            return self.check_mpi_start(now);
        }
        self.end_mpi(&status.abort_reason, status.abort_status, now + SHORT_GRACE)
    }

    /// Tasks in `MPI_Init` would wait without end for one that has exited.
    fn check_mpi_start(&mut self, now: Instant) -> Vec<Action> {
        match self.fewest_mpi_starts {
            Some((starts, rank, status)) if starts < self.mpi_starts => {
                let reason =
                    format!("task {rank} has exited, and the others wait for it in MPI_Init");
                self.end_mpi(&reason, status.max(1), now + SHORT_GRACE)
            }
            _ => Vec::new(),
        }
    }

    fn end_mpi(&mut self, reason: &str, status: i32, kill_at: Instant) -> Vec<Action> {
        if self.is_terminating || self.has_lost_output {
            return Vec::new();
        }
        let actions = self.terminate(reason, kill_at);
        // A status of 256 must not become a success.
        let status = (status as u8).max((status != 0).into());
        self.mpi_status = (!actions.is_empty()).then_some(status);
        actions
    }

    fn report(&mut self, exit: &StepTaskExit, now: Instant) -> Vec<Action> {
        // A task that succeeded may still have lost input or output.
        let is_quiet = exit.exit_code == 0 && exit.message.is_empty();
        if is_quiet || (self.has_lost_output && exit.signal == Signal::SIGKILL as i32) {
            return Vec::new();
        }
        let node = self
            .task_nodes
            .get(exit.rank as usize)
            .map_or("", String::as_str);
        let mut actions = vec![Action::Error(format!(
            "{node}: task {}: {}",
            exit.rank,
            describe(exit)
        ))];
        if exit.node_failure {
            // As in Slurm. The other tasks would often wait for the lost one without end.
            actions.extend(self.terminate(&format!("{node} has failed"), now + self.grace()));
        } else if self.rules.kill_on_bad_exit && exit.exit_code != 0 {
            actions.extend(self.terminate("a task failed", now + self.grace()));
        }
        actions
    }

    pub(super) fn count_status(&mut self, exit_code: i32) {
        self.highest = self.highest.max(u8::try_from(exit_code).unwrap_or(u8::MAX));
    }

    /// The highest status of the tasks. If they were killed because the output was closed, that of
    /// a broken pipe.
    pub(super) fn status(&self) -> u8 {
        if self.has_lost_output && self.highest == exit_status(Signal::SIGKILL) {
            exit_status(Signal::SIGPIPE)
        } else {
            self.mpi_status.unwrap_or(self.highest)
        }
    }

    /// When [`Policy::tick`] is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        [self.limit_at, self.wait_until, self.kill_at, self.warn_at]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn tick(&mut self, now: Instant) -> Vec<Action> {
        let is_due = |time: &mut Option<Instant>| time.take_if(|time| *time <= now).is_some();
        if is_due(&mut self.kill_at) {
            vec![Action::Stop(Signal::SIGKILL)]
        } else if is_due(&mut self.limit_at) {
            let actions = self.terminate("it reached its time limit", now + self.grace());
            self.has_timed_out = !actions.is_empty();
            actions
        } else if is_due(&mut self.wait_until) {
            let seconds = self.rules.wait.unwrap_or_default().as_secs();
            self.terminate(
                &format!("its first task exited {seconds} s ago"),
                now + SHORT_GRACE,
            )
        } else if is_due(&mut self.warn_at) && self.running() > 0 && !self.is_terminating {
            vec![Action::Note(format!(
                "warning: task {} has exited without MPI_Finalize, and the others may be waiting for it; scancel {} cancels them",
                self.unfinished_rank.unwrap_or_default(),
                self.step
            ))]
        } else {
            Vec::new()
        }
    }

    fn terminate(&mut self, reason: &str, kill_at: Instant) -> Vec<Action> {
        self.progress.is_over = true;
        if self.running() == 0 || self.aborted_at.is_some() {
            return Vec::new();
        }
        if std::mem::replace(&mut self.is_terminating, true) {
            self.kill_at = self.kill_at.map(|earlier| earlier.min(kill_at));
            return Vec::new();
        }
        self.kill_at = Some(kill_at);
        let message = format!("Terminating StepId={}: {reason}", self.step);
        vec![Action::Error(message), Action::Stop(Signal::SIGTERM)]
    }

    /// `srun` has received a signal.
    pub(super) fn signal(&mut self, signal: Signal, now: Instant) -> Vec<Action> {
        match (signal, self.aborted_at) {
            (Signal::SIGUSR1 | Signal::SIGUSR2, _) => vec![Action::Forward(signal)],
            (_, Some(first)) if now >= first + REPEAT => vec![Action::Quit(exit_status(signal))],
            (_, Some(_)) => Vec::new(),
            (Signal::SIGINT, None) if !self.has_forwarded_interrupt => self.interrupt(now),
            (_, None) => {
                self.aborted_at = Some(now);
                vec![
                    Action::Note(format!("received {signal}; killing the tasks")),
                    Action::Stop(Signal::SIGKILL),
                ]
            }
        }
    }

    /// As in Slurm, a single Ctrl-C does not disturb a running step.
    fn interrupt(&mut self, now: Instant) -> Vec<Action> {
        let is_repeated = self
            .interrupted_at
            .replace(now)
            .is_some_and(|last| now < last + REPEAT);
        if is_repeated || self.rules.interrupt_at_once || self.task_nodes.is_empty() {
            self.has_forwarded_interrupt = true;
            let note = "sending Ctrl-C to the tasks; one more kills them".to_owned();
            return vec![Action::Note(note), Action::Forward(Signal::SIGINT)];
        }
        let (step, running, count) = (&self.step, self.running(), self.task_nodes.len());
        vec![Action::Note(format!(
            "interrupt (one more within 1 s to abort): StepId={step} has {running} of {count} tasks running"
        ))]
    }

    /// The output cannot be written, as after `srun … | head`.
    pub(super) fn lose_output(&mut self) -> Vec<Action> {
        if std::mem::replace(&mut self.has_lost_output, true) {
            Vec::new()
        } else {
            vec![Action::Stop(Signal::SIGKILL)]
        }
    }

    /// Whether the step is no longer wanted.
    pub(super) fn is_aborted(&self) -> bool {
        self.aborted_at.is_some()
    }

    fn grace(&self) -> Duration {
        self.rules.job_grace.max(GRACE)
    }

    fn running(&self) -> usize {
        self.task_nodes.len().saturating_sub(self.exited.len())
    }
}

fn describe(exit: &StepTaskExit) -> String {
    let how = match Signal::try_from(exit.signal) {
        Ok(Signal::SIGKILL) => "Killed".to_owned(),
        Ok(Signal::SIGTERM) => "Terminated".to_owned(),
        Ok(Signal::SIGINT) => "Interrupt".to_owned(),
        Ok(Signal::SIGABRT) => "Aborted".to_owned(),
        Ok(Signal::SIGSEGV) => "Segmentation fault".to_owned(),
        Ok(signal) => format!("Killed by {signal}"),
        Err(_) => format!("Exited with exit code {}", exit.exit_code),
    };
    match exit.message.as_str() {
        "" => how,
        message => format!("{how}: {message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    /// A step of three tasks, and a clock in milliseconds.
    fn started(rules: Rules) -> (Policy, impl Fn(u64) -> Instant) {
        let (mut policy, now) = (Policy::new(rules), Instant::now());
        let task_nodes = ["a", "a", "b"].map(String::from).into();
        policy.start(
            7,
            &StepBegin {
                attempt: 1,
                number: 2,
                task_nodes,
                knows_claims: true,
            },
            now,
        );
        (policy, move |ms| now + Duration::from_millis(ms))
    }

    fn exit(rank: u32, exit_code: i32) -> StepTaskExit {
        let signal = (exit_code - 128).max(0);
        StepTaskExit {
            rank,
            exit_code,
            signal,
            ..StepTaskExit::default()
        }
    }

    #[test]
    fn a_task_that_its_node_has_lost_terminates_the_step() {
        let (mut policy, at) = started(Rules::default());
        let lost = StepTaskExit {
            node_failure: true,
            ..exit(2, 1)
        };
        let actions = policy.exit(&lost, at(0));
        assert_eq!(actions.last(), Some(&Action::Stop(Signal::SIGTERM)));
        assert!(matches!(&actions[1], Error(text) if text.ends_with("b has failed")));
    }

    #[test]
    fn a_failure_is_reported_once_and_stops_no_other_task() {
        let (mut policy, at) = started(Rules::default());
        assert_eq!(
            policy.exit(&exit(2, 5), at(0)),
            [Error("b: task 2: Exited with exit code 5".into())]
        );
        assert_eq!(policy.exit(&exit(2, 5), at(0)), []);
        assert_eq!(policy.exit(&exit(0, 0), at(0)), []);
        assert_eq!((policy.deadline(), policy.status()), (None, 5));
        assert_eq!(
            policy.exit(&exit(1, 137), at(0)),
            [Error("a: task 1: Killed".into())]
        );
        assert_eq!(policy.status(), 137);
    }

    #[test]
    fn kill_on_bad_exit_terminates_once_and_kills_after_the_grace_period() {
        let (mut policy, at) = started(Rules {
            kill_on_bad_exit: true,
            ..Rules::default()
        });
        let stop = [
            Error("Terminating StepId=7.2: a task failed".into()),
            Stop(Signal::SIGTERM),
        ];
        assert_eq!(policy.exit(&exit(0, 3), at(0))[1..], stop);
        assert_eq!(policy.exit(&exit(1, 143), at(5)).len(), 1);
        assert_eq!(policy.deadline(), Some(at(30_000)));
        assert_eq!(policy.tick(at(30_000)), [Stop(Signal::SIGKILL)]);
        assert_eq!(policy.deadline(), None);
    }

    #[test]
    fn wait_counts_from_the_first_exit_of_any_kind_and_the_limit_from_the_start() {
        let (wait, time_limit) = (Some(Duration::from_secs(2)), Some(Duration::from_secs(60)));
        let (mut policy, at) = started(Rules {
            wait,
            time_limit,
            ..Rules::default()
        });
        assert_eq!(policy.deadline(), Some(at(60_000)));
        policy.exit(&exit(0, 0), at(1000));
        policy.exit(&exit(1, 0), at(2000));
        assert_eq!(policy.tick(at(2999)), []);
        assert_eq!(policy.tick(at(3000))[1], Stop(Signal::SIGTERM));
        assert_eq!(policy.tick(at(8000)), [Stop(Signal::SIGKILL)]);

        let (mut policy, at) = started(Rules {
            time_limit,
            ..Rules::default()
        });
        assert_eq!(
            policy.tick(at(60_000))[0],
            Error("Terminating StepId=7.2: it reached its time limit".into())
        );
        assert!(policy.has_timed_out);
    }

    #[test]
    fn sigterm_kills_the_tasks_and_a_later_one_ends_the_wait_for_them() {
        let (mut policy, at) = started(Rules::default());
        assert_eq!(
            policy.signal(Signal::SIGUSR2, at(0)),
            [Forward(Signal::SIGUSR2)]
        );
        assert_eq!(
            policy.signal(Signal::SIGTERM, at(0))[1],
            Stop(Signal::SIGKILL)
        );
        assert_eq!(policy.signal(Signal::SIGHUP, at(10)), []);
        assert_eq!(policy.signal(Signal::SIGTERM, at(1000)), [Quit(143)]);
    }

    #[test]
    fn ctrl_c_reports_then_interrupts_then_kills() {
        let (mut policy, at) = started(Rules::default());
        for ms in [0, 2000] {
            assert!(
                matches!(&policy.signal(Signal::SIGINT, at(ms))[..], [Note(note)] if note.contains("3 of 3"))
            );
        }
        assert_eq!(
            policy.signal(Signal::SIGINT, at(2500))[1],
            Forward(Signal::SIGINT)
        );
        assert_eq!(
            policy.signal(Signal::SIGINT, at(9000))[1],
            Stop(Signal::SIGKILL)
        );

        let (mut policy, at) = started(Rules {
            interrupt_at_once: true,
            ..Rules::default()
        });
        assert_eq!(
            policy.signal(Signal::SIGINT, at(0))[1],
            Forward(Signal::SIGINT)
        );
    }

    #[test]
    fn closed_output_ends_the_step_as_a_broken_pipe_does() {
        let (mut policy, at) = started(Rules::default());
        assert_eq!(policy.lose_output(), [Stop(Signal::SIGKILL)]);
        assert_eq!(policy.exit(&exit(0, 137), at(0)), []);
        assert_eq!(policy.status(), 141);
    }

    #[test]
    fn an_early_exit_ends_the_step_only_when_another_task_starts_mpi() {
        let (mut policy, at) = started(Rules::default());
        assert_eq!(policy.exit(&exit(2, 0), at(0)), []);
        let mut status = StepMpiStatus::default();
        assert_eq!(policy.mpi(&status, at(0)), []);
        status.starts = 1;
        assert_eq!(policy.mpi(&status, at(0))[1], Stop(Signal::SIGTERM));
        assert_eq!(policy.mpi(&status, at(0)), []);
        assert_eq!(policy.status(), 1);
    }

    #[test]
    fn only_a_failure_before_mpi_finalize_ends_the_step() {
        for (exit_code, mpi_unfinished, ends) in
            [(0, true, false), (3, false, false), (3, true, true)]
        {
            let (mut policy, at) = started(Rules::default());
            let exit = StepTaskExit {
                mpi_starts: 1,
                mpi_unfinished,
                ..exit(0, exit_code)
            };
            assert_eq!(
                policy.exit(&exit, at(0)).contains(&Stop(Signal::SIGTERM)),
                ends
            );
            let later = policy.tick(at(0) + SHORT_GRACE);
            assert_eq!(matches!(later[..], [Action::Note(_)]), exit_code == 0);
        }
    }

    #[test]
    fn an_abort_gives_srun_its_status() {
        for (abort_status, wanted) in [(7, 7), (-1, 255), (256, 1)] {
            let (mut policy, at) = started(Rules::default());
            let status = StepMpiStatus {
                starts: 1,
                abort_reason: "abort".into(),
                abort_status,
            };
            assert_eq!(policy.mpi(&status, at(0))[1], Stop(Signal::SIGTERM));
            policy.exit(&exit(0, 143), at(0));
            assert_eq!(policy.status(), wanted);
        }
    }
}
