//! Makes sure, again and again, that this member still leads.
//!
//! Leases are renewed only on the strength of that. Replication may stand still while the rest of the daemon goes on, as when a write
//! hangs, and others may lead meanwhile: then no majority answers here, and agents look for the new leader.

use std::sync::Arc;

use trainyard_replication::ReadError;

use crate::context::Context;
use crate::leader::term::Leadership;

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    loop {
        let asked_ms = leadership.now_ms();
        match context.log.prove_leadership().await {
            Ok(()) => leadership.prove(asked_ms),
            Err(ReadError::Stopped) => return,
            // If the leadership is lost, the end of the term ends this loop.
            Err(error) => tracing::debug!(%error, "the leadership is not confirmed"),
        }
        tokio::time::sleep(leadership.proof_interval()).await;
    }
}
