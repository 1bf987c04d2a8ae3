//! Authentication and authorisation: who sent a request, and what that user may do.
//!
//! API tokens are checked in `api_tokens`, client certificates in [`crate::pki::certificates`], and roles here. The router identifies the
//! user and calls [`authorize`] before a service sees the request. The user then stays attached to the task that handles the request, so
//! that a service can check further rights with [`require`], lists and watches show only what the user may read, and the log records who
//! requested a command. A scheduler's own work has no user and needs no role. The rules themselves are in `trainyard-core`.

mod api_tokens;
pub mod audit;
pub(crate) mod current_user;
pub mod open_streams;
pub mod tickets;
pub mod token_lifetime;

use std::sync::Arc;

use tonic::Status;
use trainyard_core::State;
use trainyard_core::access::{Need, Rights};
use trainyard_proto::store::v1::Caller;
use trainyard_proto::v1::Role;

use crate::context::Context;
use crate::rpc::status;

pub use api_tokens::{NewToken, PresentedToken, bearer, sign_in};
pub use current_user::{answer, caller};

/// What the user may do. Names in the configuration are administrators whatever the log says.
fn rights<'a>(context: &Context, state: &'a State, user: &str) -> Rights<'a> {
    let administrators = &context.config.administrators;
    if administrators.iter().any(|name| name == user) {
        return Rights::All;
    }
    // Until the leader has brought the setting into the log, it counts here.
    state.rights_at(user, !administrators.is_empty(), &context.clock.now())
}

/// What a request may do: a job's credential allows less than its user may.
fn rights_of<'a>(context: &Context, state: &'a State, caller: &Caller) -> Rights<'a> {
    let rights = rights(context, state, &caller.user);
    match caller.job.as_str() {
        "" => rights,
        job => state.rights_of_job(rights, job),
    }
}

/// Refuses a request of this caller that needs this for the resource.
pub fn authorize_caller(
    context: &Context,
    caller: &Caller,
    need: Need,
    resource: &str,
) -> Result<(), Status> {
    if caller.job.is_empty() {
        return authorize(context, &caller.user, need, resource);
    }
    let state = context.state();
    let rights = rights_of(context, &state, caller);
    let Err(denied) = state.authorize(&caller.user, rights, need, resource) else {
        return Ok(());
    };
    let workspace = state.workspace_for(&caller.job);
    if denied.in_any_workspace || denied.workspace == workspace && denied.role <= Role::Contributor
    {
        return Err(status::denied(&denied));
    }
    let text = format!(
        "the credential of a job can only act as a contributor in {workspace}; send this request from a login node, or with an API token"
    );
    Err(status::forbidden("JOB_CREDENTIAL", text))
}

/// Whether somebody may do everything.
pub fn is_unrestricted(context: &Context, user: &str) -> bool {
    let state = context.state();
    rights(context, &state, user).include(Role::Administrator, "")
}

/// Refuses a call of this user that needs this for the resource.
pub fn authorize(context: &Context, user: &str, need: Need, resource: &str) -> Result<(), Status> {
    let state = context.state();
    let rights = rights(context, &state, user);
    let decided = state.authorize(user, rights, need, resource);
    drop(state);
    decided.map_err(|denied| status::denied(&denied))
}

/// As [`authorize`], for what a service finds to be needed beyond the table of methods.
pub fn require(context: &Context, need: Need, resource: &str) -> Result<(), Status> {
    match caller() {
        Some(caller) => authorize_caller(context, &caller, need, resource),
        None => Ok(()),
    }
}

/// Whose eyes a list or a watch is for.
#[derive(Debug, Clone)]
pub struct Reader(Option<Arc<Caller>>);

impl Reader {
    /// The user whose call this task answers.
    pub fn current() -> Self {
        Self(caller())
    }

    /// Whether he may read everything now.
    pub fn sees_all(&self, context: &Context, state: &State) -> bool {
        self.rights(context, state).read_all()
    }

    /// What they may do now.
    pub fn rights<'a>(&self, context: &Context, state: &'a State) -> Rights<'a> {
        let caller = self.0.as_ref();
        caller.map_or(Rights::All, |caller| rights_of(context, state, caller))
    }

    /// Whether he may see this resource now.
    pub fn sees(&self, context: &Context, state: &State, resource: &str) -> bool {
        let user = self.0.as_ref().map(|caller| &caller.user);
        user.is_none_or(|user| state.shows(self.rights(context, state), user, resource))
    }
}
