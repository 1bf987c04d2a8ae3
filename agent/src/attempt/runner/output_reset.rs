//! Removes the output of a stopped trial, so that the job does not resume from half-written files.
//! The schedulers say when, because the nodes may share the directories.

use std::collections::BTreeSet;
use std::time::Duration;

use trainyard_proto::v1::OutputReset;

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::Problem;
use crate::layout::Layout;

/// A trial may have written very many files.
const DEADLINE: Duration = Duration::from_secs(600);

impl Runner {
    /// Returns when no node of the attempt has anything left to remove.
    pub(super) async fn reset_output(&mut self, layout: &Layout) -> Step<()> {
        let mut orders = self.goal.clone();
        loop {
            let order = orders.borrow_and_update().assignment.output_reset();
            match order {
                OutputReset::Unspecified => return Ok(()),
                OutputReset::Remove if !self.progress.status.has_reset_output => {
                    self.remove_output(layout).await?;
                }
                OutputReset::Remove | OutputReset::Wait => {}
            }
            if interruptible(&mut self.goal, orders.changed())
                .await?
                .is_err()
            {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn remove_output(&mut self, layout: &Layout) -> Step<()> {
        // This notices hung storage long before the deadline of the removal.
        let mut result = self
            .use_directories(layout.directories.clone(), false)
            .await?;
        let share = self.share.within(DEADLINE);
        let roots = layout.directories.iter().filter_map(|it| it.outputs());
        for root in roots.collect::<BTreeSet<_>>() {
            if result.is_ok() {
                result = interruptible(&mut self.goal, share.remove_output(&root)).await?;
            }
        }
        result.map_err(|error| Problem::directory(&self.assignment, &error))?;
        self.log.line("removed the output of the trial");
        self.progress.status.has_reset_output = true;
        self.report();
        Ok(())
    }
}
