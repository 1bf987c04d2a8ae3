//! Keeps the witnesses up to date: see [`trainyard_core::witnesses`].

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::witnesses::next_command;

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;

/// Between two checks. The choice depends on heartbeats, which change nothing in the state.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    loop {
        let command = {
            let (schedulers, state) = (context.addresses(), context.state());
            leadership
                .read(|table, now_ms| next_command(&state, table.leases(), &schedulers, now_ms))
        };
        if let Some(command) = command {
            match context.decide(command).await {
                Ok(Ok(_)) => {}
                Ok(Err(refusal)) => tracing::error!(%refusal, "witnesses were refused (a bug)"),
                Err(error) if after("witnesses", &error) == NextStep::End => return,
                Err(_) => {}
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
