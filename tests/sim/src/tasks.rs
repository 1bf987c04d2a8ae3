//! Tasks under their shims. They need no agent, and stop automatically when the lease on the disk
//! expires.

use trainyard_agent::layout::AttemptKey;
#[cfg(feature = "planted")]
use trainyard_planted::{Fault, is_planted};
use trainyard_proto::v1::{Assignment, AttemptNodePhase, Job};

use crate::clock::{MS, Nanos};
use crate::duties::STOP_GRACE_MS;
use crate::env::Env;
use crate::event::{AgentStep, Event, TaskStep};
use crate::host::{At, Host};
use crate::jobs::script;

/// How a task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// With this status.
    Exited(i32),
    /// The lease was over.
    Lease,
    /// Its shim was killed.
    Lost,
}

/// A shim with its task. It stays as the exit record until an agent has read it.
#[derive(Debug, Clone)]
pub(crate) struct Shim {
    assignment: Assignment,
    /// The task lives.
    runs: bool,
    /// Why it is being ended.
    ending: Option<End>,
    /// What the exit record says.
    pub(crate) end: Option<End>,
    /// When the task ended, by the host's clock.
    end_ns: u64,
}

impl Host {
    pub(crate) fn task_later(&self, env: &mut Env, delay: Nanos, key: &AttemptKey, step: TaskStep) {
        let (host, boot, key) = (self.index, self.boot, key.clone());
        let event = Event::Task {
            host,
            boot,
            key,
            step,
        };
        env.after(delay, event);
    }

    /// Starts the task of an attempt under a shim, unless an earlier life of the agent did.
    pub(crate) fn start_task(&mut self, env: &mut Env, key: &AttemptKey, assignment: &Assignment) {
        match self.shims.get(key) {
            Some(shim) if shim.end.is_some() => {
                return self.soon(env, AgentStep::Ended(key.clone()));
            }
            // A shim that has not claimed its directory yet never will.
            Some(shim) if !shim.runs => {}
            Some(_) => return,
            None => {}
        }
        let shim = Shim {
            assignment: assignment.clone(),
            runs: false,
            ending: None,
            end: None,
            end_ns: 0,
        };
        let is_new = self.shims.insert(key.clone(), shim).is_none();
        if is_new {
            let delay = env.between(MS, 20 * MS);
            self.task_later(env, delay, key, TaskStep::Start);
        }
    }

    /// SIGTERM, and SIGKILL after the grace.
    pub(crate) fn stop_task(&mut self, env: &mut Env, key: &AttemptKey) {
        let grace = if env.rng.bool() {
            env.between(MS, 50 * MS)
        } else {
            env.between(MS, STOP_GRACE_MS * MS)
        };
        self.signal(env, key, grace, End::Exited(143));
    }

    /// SIGKILL.
    pub(crate) fn kill_task(&mut self, env: &mut Env, key: &AttemptKey) {
        let delay = env.between(MS, 50 * MS);
        self.signal(env, key, delay, End::Exited(137));
    }

    fn signal(&mut self, env: &mut Env, key: &AttemptKey, delay: Nanos, end: End) {
        let Some(shim) = self.shims.get_mut(key) else {
            return;
        };
        if shim.end.is_some() {
            return self.soon(env, AgentStep::Ended(key.clone()));
        }
        if shim.ending.is_none() || end == End::Lease {
            shim.ending = Some(end);
        }
        self.task_later(env, delay, key, TaskStep::Die);
    }

    /// Something happens to a task.
    pub(crate) fn task(&mut self, env: &mut Env, key: &AttemptKey, step: TaskStep) {
        let (now_ns, lease_ns) = (self.clock.boottime_ns(env.now), self.disk.lease_ns);
        #[cfg(feature = "planted")]
        if step == TaskStep::Lease && is_planted(Fault::OutliveLease) {
            return;
        }
        let Some(shim) = self.shims.get_mut(key) else {
            return;
        };
        if shim.end.is_some() {
            return;
        }
        match step {
            TaskStep::Start if lease_ns <= now_ns => {
                self.outlasted(env, key);
                self.ended(env, key, End::Lease);
            }
            TaskStep::Start => {
                shim.runs = true;
                let assignment = shim.assignment.clone();
                self.started(env, key, &assignment);
            }
            TaskStep::Exit => {
                let assignment = shim.assignment.clone();
                if let Some(status) = self.exit_status(env, key, &assignment) {
                    self.note_exit(env, key);
                    self.ended(env, key, End::Exited(status));
                }
            }
            TaskStep::Lose => self.ended(env, key, End::Lost),
            TaskStep::Die if shim.runs => {
                let end = shim.ending.unwrap_or(End::Exited(137));
                self.ended(env, key, end);
            }
            // It was told to end before it began: the shim kills it as soon as it is there.
            TaskStep::Die => self.task_later(env, 5 * MS, key, TaskStep::Die),
            TaskStep::Lease if lease_ns > now_ns => {
                let at = self.clock.when(lease_ns);
                self.task_later(env, at - env.now, key, TaskStep::Lease);
            }
            TaskStep::Lease => {
                self.outlasted(env, key);
                let delay = env.between(MS, 50 * MS);
                self.signal(env, key, delay, End::Lease);
            }
        }
    }

    /// The lease of a task is over.
    fn outlasted(&self, env: &mut Env, key: &AttemptKey) {
        let is_protected = !env.conditions.witnesses || self.disk.witnesses.is_some();
        if env.conditions.patient && is_protected {
            let index = self.index;
            env.witness.accuse(|| {
                format!(
                    "n{index} lost its lease, and {key} its task, though no outage was that long"
                )
            });
        }
    }

    fn started(&mut self, env: &mut Env, key: &AttemptKey, assignment: &Assignment) {
        let index = usize::try_from(assignment.node_index).unwrap_or(0);
        let mine = assignment.nodes.get(index).cloned().unwrap_or_default();
        let job = Job {
            name: assignment.job.clone(),
            uid: assignment.uid.clone(),
            ..Job::default()
        };
        env.note(|| format!("n{} runs {}#{}", self.index, job.name, key.attempt));
        env.witness.task_started(
            self.index,
            &job,
            (assignment.attempt, assignment.epoch),
            mine.gpus,
            mine.whole_node,
        );
        let (run_ms, _) = script(assignment.spec.as_ref());
        self.task_later(env, run_ms * MS, key, TaskStep::Exit);
        self.task_later(env, 0, key, TaskStep::Lease);
    }

    /// A task has ended, or was found ended.
    pub(crate) fn collect(&mut self, env: &mut Env, key: &AttemptKey) {
        if self.agent.is_none() {
            return;
        }
        let ended = self
            .shims
            .get(key)
            .and_then(|it| Some((it.end?, it.end_ns)));
        let Some((end, end_ns)) = ended else {
            return;
        };
        let at = self.at(key);
        let is_held = self
            .agent
            .as_ref()
            .is_some_and(|a| a.slots.contains_key(key));
        if is_held && matches!(at, None | Some(At::Prepares | At::Agrees)) {
            // No runner attends to it yet: the record stays until the attempt is taken over.
            return;
        }
        self.shims.remove(key);
        self.count_run_time(key, end_ns);
        self.note_step(env, key, end);
        match (at, end) {
            (Some(At::Runs), End::Lease) => self.fail(env, key, "NodeLost", None),
            (Some(At::Runs), End::Exited(code)) => {
                let (time, error) = (self.clock.wall(env.now), self.job_failed(key));
                self.put(key, At::Rests);
                self.show(env, key, |status| {
                    status.exit_code = Some(code);
                    if code != 0 {
                        status.failure_time = Some(time);
                        status.errors.push(error);
                    }
                    status.set_phase(AttemptNodePhase::Exited);
                });
            }
            (Some(At::Ends), _) => self.step(env, key),
            _ => {}
        }
    }

    fn ended(&mut self, env: &mut Env, key: &AttemptKey, end: End) {
        if let Some(shim) = self.shims.get_mut(key) {
            shim.end = Some(end);
            shim.end_ns = self.clock.boottime_ns(env.now);
            env.note(|| format!("n{} {key} ended: {end:?}", self.index));
            env.witness.task_ended(self.index, &key.uid, key.attempt);
            self.soon(env, AgentStep::Ended(key.clone()));
        }
    }
}
