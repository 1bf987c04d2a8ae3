//! Serves an attempt on a node whose own tasks have ended, or that has none, until the attempt is
//! told to stop.
//!
//! Steps, commands and parameter servers may still run here, so their ends, the GPUs and the memory
//! are watched as before.

use trainyard_proto::v1::AttemptNodePhase;

use super::Runner;
use super::ends::Verdict;
use super::event::{self, Event};
use super::memory;
use crate::attempt::interrupt::Interrupt;
use crate::attempt::monitor::Report;
use crate::attempt::problem::Problem;
use crate::launch::Purpose;

impl Runner {
    /// Waits for the order to end, and kills the tasks if the lease expires.
    pub(super) async fn until_stop(&mut self) {
        let mut container_exit = Box::pin(self.watch_containers());
        loop {
            {
                let goal = self.goal.borrow_and_update();
                if goal.stop {
                    return;
                }
                if goal.fence {
                    self.tasks.kill();
                }
            }
            self.forward_signals();
            self.log_idle_notice();
            self.share_step_images();
            let (uses_gpus, gpus) = (self.may_use_gpus(), super::gpus::held(&self.assignment));
            let event = tokio::select! {
                changed = self.goal.changed() => match changed {
                    Ok(()) => continue,
                    // The agent is stopping; the attempt continues without it.
                    Err(_) => std::future::pending().await,
                },
                event = event::next(&mut self.tasks, &mut self.orders) => event,
                () = self.host.driver.until_failure(gpus), if uses_gpus => Event::GoalChanged,
                () = &mut container_exit, if uses_gpus => Event::ContainerExited,
                () = self.step_images.changed.notified() => Event::GoalChanged,
                () = super::signals::allocation_check() => Event::GoalChanged,
                () = tokio::time::sleep(memory::CHECK_EVERY) => Event::MemoryCheck,
            };
            match event {
                Event::Ordered(order) => Box::pin(self.carry_out(order)).await,
                Event::Reported(report) => Box::pin(self.reported_afterwards(report)).await,
                Event::ContainerExited => {
                    // The failure makes `uses_gpus` false, so the finished watch is not polled.
                    let problem = Box::pin(self.container_lost()).await;
                    self.fail_afterwards(problem);
                }
                Event::GoalChanged
                | Event::MemoryCheck
                | Event::Readiness(_)
                | Event::FollowersOverdue => {
                    if let (true, Err(Interrupt::Failed(problem))) =
                        (uses_gpus, self.check_running_gpus())
                    {
                        self.fail_afterwards(*problem);
                    } else if let Some(problem) = self
                        .bucket_failure()
                        .filter(|_| self.is_done_without_error())
                    {
                        self.fail_afterwards(problem);
                    } else if self.note_oom_kills() {
                        self.report();
                    }
                }
            }
        }
    }

    /// Whether this node has finished its own tasks without an error, or has none.
    fn is_done_without_error(&self) -> bool {
        let status = &self.progress.status;
        status.phase == AttemptNodePhase::Exited.as_str_name() && status.errors.is_empty()
    }

    /// Whether the job still depends on the GPUs of a node whose own tasks are not running.
    fn may_use_gpus(&self) -> bool {
        let is_standby =
            self.progress.status.exit_code.is_none() && !self.goal.borrow().assignment.master_ended;
        self.is_done_without_error() && (is_standby || self.tasks.monitor.has_running_subtasks())
    }

    /// A server that fails while others still work fails the job.
    async fn reported_afterwards(&mut self, report: Report) {
        let is_planned = matches!(&report, Report::Ended(ended) if !ended.origin.is_subtask());
        let plans = if is_planned { self.plans() } else { Vec::new() };
        match self.evaluate(&plans, report).await {
            Verdict::Exited {
                name,
                problem: Some(problem),
                ..
            } if self.tasks.purpose(&name) == Some(Purpose::Service) => {
                self.fail_afterwards(problem);
            }
            Verdict::Fail(problem) => self.fail_afterwards(problem),
            Verdict::Exited { .. } | Verdict::Continue => {}
        }
    }

    fn fail_afterwards(&mut self, problem: Problem) {
        if self.is_done_without_error() {
            self.fail(problem);
            self.tasks.stop();
        }
    }
}
