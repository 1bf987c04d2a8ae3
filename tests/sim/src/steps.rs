//! Jobs with a step: the first node runs a script, and each other node has no task of its own but
//! runs one task of the script's step.
//!
//! A fault may kill the shim of such a task, or its lease may expire. The node classifies the end
//! with the production [`Ending`] and [`note_end`]. The script learns of it without the schedulers,
//! so the reports of the nodes arrive in any order.

use trainyard_agent::attempt::ending::{Ended, Ending, Origin};
use trainyard_agent::attempt::failures::note_end;
use trainyard_agent::layout::AttemptKey;
use trainyard_agent::process::shim::{ExitReason, ExitRecord, TaskLost};
use trainyard_proto::v1::{Assignment, AttemptNodePhase, BatchAiError, Step};
use trainyard_shared::job::accessors::detail;

use crate::clock::MS;
use crate::env::Env;
use crate::event::{AgentStep, TaskStep};
use crate::host::{At, Host, Slot};
use crate::jobs::{HANDLES, script};
use crate::place::Place;
use crate::situations::Situation;
use crate::step_checks::Exit;
use crate::tasks::End;

/// Shims of steps that are killed, of a thousand.
const KILLED_SHIMS: u32 = 250;

fn comment(assignment: &Assignment) -> &str {
    assignment.spec.as_ref().map_or("", |spec| &spec.comment)
}

fn is_step_task(assignment: &Assignment) -> bool {
    !comment(assignment).is_empty() && assignment.node_index > 0
}

impl Host {
    /// A node that only runs a step's task has nothing of its own to wait for. Call this after the
    /// launch.
    pub(crate) fn stand_by(&mut self, env: &mut Env, key: &AttemptKey) {
        if !self.runs_step_task(key) {
            return;
        }
        self.put(key, At::Rests);
        self.count_run_time(key, self.now_ns(env));
        self.show(env, key, |status| {
            status.set_phase(AttemptNodePhase::Exited)
        });
        if !env.healed && env.chance(KILLED_SHIMS) {
            let delay = env.between(25 * MS, 2_000 * MS);
            self.task_later(env, delay, key, TaskStep::Lose);
        }
    }

    /// A restarted agent looks at the task of the step.
    pub(crate) fn resume_step(&self, env: &mut Env, key: &AttemptKey) {
        if self.runs_step_task(key) {
            self.soon(env, AgentStep::Ended(key.clone()));
        }
    }

    fn runs_step_task(&self, key: &AttemptKey) -> bool {
        let record = self.disk.records.get(key);
        record.is_some_and(|record| is_step_task(&record.assignment))
    }

    /// The status with which a task exits now. `None`: it is a script that still waits for its
    /// step.
    pub(crate) fn exit_status(
        &self,
        env: &mut Env,
        key: &AttemptKey,
        assignment: &Assignment,
    ) -> Option<i32> {
        if comment(assignment).is_empty() || is_step_task(assignment) {
            return Some(script(assignment.spec.as_ref()).1);
        }
        let exits = env.witness.steps.exits.get(key).into_iter().flatten();
        let arrives = |exit: &&Exit| env.is_open(Place::Host(exit.host), Place::Host(self.index));
        let exits: Vec<Exit> = exits.filter(arrives).cloned().collect();
        match exits.iter().find(|exit| exit.status != 0) {
            Some(_) if comment(assignment) == HANDLES => Some(0),
            Some(exit) => {
                env.witness.steps.causes.insert(key.clone(), exit.clone());
                if self.clock.is_wrong() && !exit.is_lost {
                    env.witness.saw(Situation::StepFailsUnderWrongClock);
                }
                Some(exit.status)
            }
            None if exits.len() + 1 == assignment.nodes.len() => Some(0),
            None => {
                self.task_later(env, 200 * MS, key, TaskStep::Exit);
                None
            }
        }
    }

    /// Notes the end of a task in a job with a step. Call this before the status is reported.
    pub(crate) fn note_step(&mut self, env: &mut Env, key: &AttemptKey, end: End) {
        let time = self.clock.wall(env.now);
        let slot = self.agent.as_ref().and_then(|agent| agent.slots.get(key));
        let (fenced, ending) = match slot {
            Some(Slot::Active { fenced, ending, .. }) => (*fenced, *ending),
            Some(Slot::Found | Slot::Cleaned) | None => return,
        };
        let record = self.disk.records.get_mut(key);
        let Some(record) = record.filter(|record| !comment(&record.assignment).is_empty()) else {
            return;
        };
        let (assignment, status) = (&record.assignment, &mut record.status);
        if !is_step_task(assignment) {
            status.steps = vec![Step {
                // A script exits after its step has ended, never at the same instant.
                end_time: Some(self.clock.wall(env.now.saturating_sub(MS))),
                exit_code: status_of(end),
                ..Step::default()
            }];
            return;
        }
        let is_own_status = end == End::Exited(script(assignment.spec.as_ref()).1);
        let is_cancelled = (fenced || ending) && !is_own_status;
        let exit = match end {
            End::Exited(code) => Ok(ExitRecord::new(ExitReason::Exited, code, 0)),
            End::Lease => Ok(ExitRecord::new(ExitReason::Lease, 137, 0)),
            End::Lost => Err(TaskLost {
                message: "its shim was killed".to_owned(),
            }),
        };
        let rank = assignment.node_index;
        let origin = Origin::Step { number: 0, rank };
        let classified = Ending::of(origin, &exit, is_cancelled.then_some(0));
        let ended = Ended {
            name: format!("step-0-{rank}"),
            origin,
            ending: classified.under_orders(fenced, ending),
            end: exit,
            time,
            gpus: Vec::new(),
            is_on_host: true,
            has_lost_peer: false,
        };
        note_end(status.subtasks.get_or_insert_default(), assignment, &ended);
        // The tasks of an attempt that is stopping no longer decide its result.
        if !ending {
            let exit = Exit {
                host: self.index,
                node: format!("nodes/n{}", self.node),
                status: status_of(end),
                is_lost: !is_own_status,
            };
            env.witness
                .steps
                .exits
                .entry(key.clone())
                .or_default()
                .push(exit);
        }
    }

    /// The error of a task that has exited with a status other than 0.
    pub(crate) fn job_failed(&self, key: &AttemptKey) -> BatchAiError {
        let record = self.disk.records.get(key);
        let has_step = record.is_some_and(|record| !comment(&record.assignment).is_empty());
        let node = has_step.then(|| detail("node", format!("nodes/n{}", self.node)));
        BatchAiError {
            code: "JobFailed".to_owned(),
            details: node.into_iter().collect(),
            ..BatchAiError::default()
        }
    }
}

fn status_of(end: End) -> i32 {
    match end {
        End::Exited(code) => code,
        End::Lease => 137,
        End::Lost => 1,
    }
}
