//! Writes the configured administrators to the log, which enables role enforcement. Logs a warning
//! while roles are not enforced.

use std::sync::Arc;
use std::time::Duration;

use trainyard_store::v1::{EnforceRoles, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;

/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs once in each term.
pub(super) async fn run(context: Arc<Context>) {
    let named = &context.config.administrators;
    if named.is_empty() {
        if !context.state().roles_are_enforced() {
            tracing::warn!(
                "every user who has a client certificate and never had a role is an administrator: grant roles with `trainyard user`, \
                 then enforce them with `trainyard user enforce`"
            );
        }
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
            Ok(Ok(_)) => tracing::info!(administrators = ?named, "roles are now enforced"),
            Ok(Err(refusal)) => {
                tracing::warn!(%refusal, "the administrators in the configuration could not be written to the log");
                return;
            }
            Err(error) if after("administrators", &error) == NextStep::End => return,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}
