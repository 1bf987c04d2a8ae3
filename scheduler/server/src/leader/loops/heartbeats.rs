//! Acts on missing heartbeats before a lease expires: see [`witnesses`] and [`unstarted`].

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::{unstarted, witnesses};

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;

/// Between two checks. Heartbeats change nothing in the state.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    loop {
        let command = {
            let (schedulers, state) = (context.addresses(), context.state());
            leadership.read(|table, now_ms| {
                witnesses::next_command(&state, table.leases(), &schedulers, now_ms)
                    .or_else(|| unstarted::next_command(&state, table.leases(), now_ms))
            })
        };
        if let Some(command) = command {
            match context.decide(command).await {
                Ok(Ok(_)) => {}
                Ok(Err(refusal)) => tracing::error!(%refusal, "a command was refused (a bug)"),
                Err(error) if after("heartbeats", &error) == NextStep::End => return,
                Err(_) => {}
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
