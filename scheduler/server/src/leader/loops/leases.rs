//! Watches node leases and marks nodes as lost in the log.
//!
//! The loop sleeps until the next lease can expire. It must never mark a node as lost while its
//! session can still be acknowledged: [`Leadership::expire_leases`] ends the session in the same
//! step.

use std::sync::Arc;
use std::time::Duration;

use trainyard_store::v1::{LostNode, MarkNodesLost, command::Kind};

use super::retry::decide;
use crate::context::Context;
use crate::context::term::Leadership;

/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    loop {
        let (lost, next) = {
            let state = context.state();
            (
                leadership.expire_leases(&state),
                leadership.next_check(&state),
            )
        };
        if !lost.is_empty() {
            if !mark(&context, lost).await {
                return;
            }
            continue;
        }
        match next {
            // A heartbeat moves the time on and a new node has a whole lease before it: nothing
            // comes sooner.
            Some(at) => tokio::time::sleep_until(at.into()).await,
            None => context.changes.nodes.notified().await,
        }
    }
}

/// Brings the loss into the log. False: the leadership is lost.
async fn mark(context: &Context, lost: Vec<LostNode>) -> bool {
    for node in &lost {
        tracing::warn!(
            node = node.node,
            epoch = node.session_epoch,
            "node lost: its lease expired"
        );
    }
    let command = Kind::MarkNodesLost(MarkNodesLost { nodes: lost });
    let decided = decide(context, "lost nodes", command, PAUSE).await;
    if let Some(Err(refusal)) = &decided {
        tracing::error!(%refusal, "lost nodes were refused (a bug)");
        tokio::time::sleep(PAUSE).await;
    }
    decided.is_some()
}
