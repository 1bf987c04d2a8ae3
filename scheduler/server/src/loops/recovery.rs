//! Ends the recovery after a restore, once no task that the lost schedulers started can still run unnoticed.
//!
//! Their leases must have expired, and every node that has a new lease must have stopped the tasks that the state does not know.

use std::sync::Arc;
use std::time::Duration;

use trainyard_proto::store::v1::{EndRecovery, command::Kind};

use super::{After, after};
use crate::backup::recover::waits_for;
use crate::context::Context;
use crate::leadership::Leadership;

/// Between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until no recovery is in progress.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    while context.state().recovery().is_some() {
        tokio::time::sleep(INTERVAL).await;
        if waits_for(&context.state(), &leadership).is_some() {
            continue;
        }
        match context.decide(Kind::EndRecovery(EndRecovery {})).await {
            Ok(Ok(_)) => tracing::info!("the recovery is complete: jobs from the backup can start"),
            Ok(Err(refusal)) => {
                tracing::error!(%refusal, "the end of the recovery was refused (a bug)")
            }
            Err(error) if after("recovery", &error) == After::End => return,
            Err(_) => {}
        }
    }
}
