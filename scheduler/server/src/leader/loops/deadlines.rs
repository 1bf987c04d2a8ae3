//! Terminates attempts that run longer than `constraints.maxWallClockTime`.

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::deadlines;
use trainyard_store::v1::command::Kind;

use super::retry::{NextStep, after};
use crate::context::Context;

/// Changes that come closer together than this are looked at together: finding the overdue jobs
/// visits all running jobs, and deadlines are whole seconds.
const GATHER: Duration = Duration::from_millis(250);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>) {
    loop {
        let overdue = deadlines::overdue(&context.state());
        if overdue.is_empty() {
            context.changes.deadlines.notified().await;
        }
        for job in overdue {
            tracing::info!(
                job = job.name,
                "maxWallClockTime has passed: terminating the job"
            );
            match context.decide(Kind::TerminateJob(job)).await {
                Ok(Ok(_)) => {}
                Ok(Err(refusal)) => tracing::debug!(%refusal, "an overdue job no longer exists"),
                Err(error) if after("overdue job", &error) == NextStep::End => return,
                Err(_) => break,
            }
        }
        tokio::time::sleep(GATHER).await;
    }
}
