//! Continues deletions that are in progress: proposes `Sweep` commands for as long as the state
//! needs them.
//!
//! A deletion's progress is stored only in the state, so a new leader continues where the old one
//! stopped. After a `Sweep` that found nothing, the loop must wait for a change.

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::Reply;
use trainyard_store::v1::{Sweep, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;

/// Most resources in one command, because applying it delays all other requests.
const LIMIT: u32 = 200;
/// Changes that come closer together than this are looked at together.
const GATHER: Duration = Duration::from_millis(20);
/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>) {
    loop {
        let due = context.state().sweep_due();
        if due {
            match context.decide(Kind::Sweep(Sweep { limit: LIMIT })).await {
                Ok(Ok(Reply::Count(0))) => {
                    tracing::error!(
                        "a pending deletion step found nothing to delete (a bug); waiting for a change"
                    );
                }
                Ok(Ok(_)) => continue,
                Ok(Err(refusal)) => {
                    tracing::error!(%refusal, "a deletion step was refused (a bug)")
                }
                Err(error) if after("sweep", &error) == NextStep::End => return,
                Err(_) => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            }
        }
        context.changes.sweep.notified().await;
        tokio::time::sleep(GATHER).await;
    }
}
