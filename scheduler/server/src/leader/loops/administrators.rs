//! Makes roles count where the configuration names administrators, by bringing them into the log. Where nobody does, says so.

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::levels::Level;
use trainyard_proto::store::v1::{EnforceRoles, command::Kind};

use super::retry::{After, after};
use crate::context::Context;

/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs once in each term.
pub(super) async fn run(context: Arc<Context>) {
    let named = &context.config.administrators;
    if named.is_empty() {
        if !context.state().roles_are_enforced() {
            tracing::warn!(
                "whoever has a client's certificate and never had a role is an administrator: give roles with `trainyard user`, then make them \
                 count with `trainyard user enforce`"
            );
        }
        return;
    }
    let mut level = context.changes.level.subscribe();
    // An error means that the daemon ends.
    if level
        .wait_for(|level| *level >= Level::USERS)
        .await
        .is_err()
    {
        return;
    }
    loop {
        let is_done = {
            let state = context.state();
            state.roles_are_enforced() && named.iter().all(|name| state.is_administrator(name))
        };
        if is_done {
            return;
        }
        let enforce = EnforceRoles {
            administrators: named.iter().map(|name| format!("users/{name}")).collect(),
            off: false,
        };
        match context.decide(Kind::EnforceRoles(enforce)).await {
            Ok(Ok(_)) => tracing::info!(administrators = ?named, "roles count from now on"),
            Ok(Err(refusal)) => {
                tracing::warn!(%refusal, "the administrators of the configuration are not in the log");
                return;
            }
            Err(error) => match after("administrators", &error) {
                After::Retry => tokio::time::sleep(PAUSE).await,
                After::End => return,
            },
        }
    }
}
