//! Stops the processes that the job preparation, a task or a `job exec` command has left running.
//!
//! They are stopped after the tasks, which may need them to save a checkpoint. They never affect
//! the job's result, and get only a short grace period.

use std::time::Duration;

use super::Runner;
use crate::attempt::ending::End;
use crate::attempt::exec::command::GRACE_MS;
use crate::launch::Purpose;

impl Runner {
    pub(super) async fn end_background(&mut self) {
        self.tasks.stop_background();
        let mut grace = std::pin::pin!(tokio::time::sleep(Duration::from_millis(GRACE_MS)));
        let mut is_killed = false;
        while self.tasks.with_background().next().is_some() {
            tokio::select! {
                report = self.tasks.next() => drop(self.evaluate(&[], report).await),
                () = &mut grace, if !is_killed => {
                    is_killed = true;
                    self.tasks.kill();
                }
            }
        }
    }

    pub(super) async fn background_ended(&mut self, name: &str, end: &End) {
        self.left
            .extend(end.iter().flat_map(|record| &record.leftover));
        if self.tasks.purpose(name) == Some(Purpose::Exec) {
            self.remove_visit(name);
        } else if let Some(plan) = self.plans().iter().find(|plan| plan.name == name) {
            self.close_files(plan, end).await;
        }
    }
}
