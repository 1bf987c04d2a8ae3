//! Terminates attempts that run longer than `constraints.maxWallClockTime`.

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::deadlines::Deadlines;
use trainyard_store::v1::command::Kind;

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;

/// Changes that come closer together than this are looked at together: finding the next deadline
/// visits all running jobs, and deadlines are whole seconds.
const GATHER: Duration = Duration::from_millis(250);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let mut deadlines = Deadlines::default();
    loop {
        let (now, now_ms) = (context.clock.now(), leadership.now_ms());
        let (overdue, next) = deadlines.look(&context.state(), &now, now_ms);
        let some_overdue = !overdue.is_empty();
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
        if some_overdue {
            tokio::time::sleep(GATHER).await;
            continue;
        }
        tokio::select! {
            () = leadership.sleep_until(next) => {}
            () = context.changes.deadlines.notified() => tokio::time::sleep(GATHER).await,
        }
    }
}
