//! Authentication and authorisation: who sent a request, and what that user may do.
//!
//! API tokens are checked in `api_tokens`, client certificates in [`crate::pki::certificates`], and
//! roles here. The router identifies the user and calls [`authorize`] before a service sees the
//! request. The user then stays attached to the task that handles the request, so that a service
//! can check further rights with [`require`], lists and watches show only what the user may read,
//! and the log records who requested a command. A scheduler's own work has no user and needs no
//! role. The rules themselves are in `trainyard-core`.

mod api_tokens;
pub mod audit;
pub mod open_streams;
pub mod sessions;
pub mod tickets;
pub mod token_lifetime;

use std::sync::Arc;

use tonic::Status;
use trainyard_core::State;
use trainyard_core::access::{AccessRefusal, Need, Present, Rights};
use trainyard_proto::v1::{Job, Origin, Role};
use trainyard_store::v1::Caller;

use crate::context::Context;
use crate::rpc::status;

pub use crate::context::current_request::{answer, caller};
pub use api_tokens::{NewToken, PresentedToken, bearer, sign_in, sign_in_to_dashboard};

/// What a decision about a credential needs besides the state.
pub fn present(context: &Context) -> Present<'_> {
    Present {
        administrators: &context.config.administrators,
        now: context.clock.now(),
    }
}

/// What the user may do with a credential that has no limit.
fn rights<'a>(context: &Context, state: &'a State, user: &str) -> Rights<'a> {
    state.present_rights(user, &present(context))
}

/// The rights of the current request's sender.
pub fn current_rights<'a>(context: &Context, state: &'a State) -> Rights<'a> {
    Reader::current().rights(context, state)
}

/// Checks that the caller's credential satisfies `need` for the resource.
pub fn authorize_caller(
    context: &Context,
    caller: &Caller,
    need: Need,
    resource: &str,
) -> Result<(), Status> {
    let decided = (context.state()).authorize_caller(caller, &present(context), need, resource);
    decided.map_err(|refusal| match refusal {
        AccessRefusal::Lapsed(lapsed) => status::unauthenticated(lapsed.0),
        AccessRefusal::Denied(denied) => status::denied(&denied),
        AccessRefusal::Limited(reason, text) => status::forbidden(reason, text),
    })
}

/// UNAUTHENTICATED if the user is suspended.
pub fn check_active(context: &Context, user: &str) -> Result<(), Status> {
    let checked = context.state().check_active(user);
    checked.map_err(|lapsed| status::unauthenticated(lapsed.0))
}

/// The origin of a credential that the current request creates. `holder`: the user of a new API
/// token.
pub fn origin(context: &Context, holder: Option<&str>) -> Option<Origin> {
    Some(context.state().origin_of(&*caller()?, holder))
}

/// Whether the current request is of this user, who may grant roles in the workspace only through
/// groups.
pub fn is_group_grant_to_self(context: &Context, user: &str, workspace: &str) -> bool {
    caller().is_some_and(|caller| caller.user == user)
        && (context.state()).grants_through_groups(user, workspace, &present(context))
}

/// Refuses a grant that would turn the caller's role from a group into one of their own.
pub fn check_grant(context: &Context, user: &str, workspace: &str) -> Result<(), Status> {
    if is_group_grant_to_self(context, user, workspace) {
        let text = "you cannot grant a role to yourself while your right to grant comes from a group, because you would keep the role \
            after leaving the group; ask another owner or an administrator";
        return Err(status::forbidden("GRANT_TO_SELF", text));
    }
    Ok(())
}

/// Refuses to demote, suspend or delete an administrator on whom the API token of the current
/// request depends: the site could be left without a working administrator.
pub fn check_independent_of(context: &Context, user: &str) -> Result<(), Status> {
    let depends = |caller: Arc<Caller>| {
        let state = context.state();
        state.issuers_of(&caller).iter().any(|name| name == user)
    };
    if caller().is_some_and(depends) {
        let text = format!(
            "your API token was issued by {user} and would stop working; use a client certificate, or sign in with an invitation \
             (`trainyard user invite`) and try again"
        );
        return Err(status::precondition("TOKEN_DEPENDS_ON_USER", "", text));
    }
    Ok(())
}

/// Whether the user has the rights of an administrator.
pub fn is_unrestricted(context: &Context, user: &str) -> bool {
    let state = context.state();
    rights(context, &state, user).include(Role::Administrator, "")
}

/// Checks that the user's roles satisfy `need` for the resource.
pub fn authorize(context: &Context, user: &str, need: Need, resource: &str) -> Result<(), Status> {
    let state = context.state();
    let rights = rights(context, &state, user);
    let decided = state.authorize(user, rights, need, resource);
    drop(state);
    decided.map_err(|denied| status::denied(&denied))
}

/// Checks the current caller for a right beyond the one in the table of methods.
pub fn require(context: &Context, need: Need, resource: &str) -> Result<(), Status> {
    match caller() {
        Some(caller) => authorize_caller(context, &caller, need, resource),
        None => Ok(()),
    }
}

/// Whether the current caller may read files with their Unix account.
pub fn acts_as_account(context: &Context) -> bool {
    caller().is_none_or(|caller| context.state().acts_as_account(&caller))
}

/// The user whose rights filter a list or a watch.
#[derive(Debug, Clone)]
pub struct Reader(Option<Arc<Caller>>);

impl Reader {
    /// The user whose call this task answers.
    pub fn current() -> Self {
        Self(caller())
    }

    /// Whether the user may read everything.
    pub fn sees_all(&self, context: &Context, state: &State) -> bool {
        self.rights(context, state).read_all()
    }

    /// What they may do now.
    pub fn rights<'a>(&self, context: &Context, state: &'a State) -> Rights<'a> {
        let caller = self.0.as_ref();
        caller.map_or(Rights::All, |caller| {
            state.rights_of(caller, &present(context))
        })
    }

    /// A job with its directories, and without the names of jobs that they may not read. Every job
    /// in a response passes through here.
    pub fn view_of(&self, context: &Context, mut job: Job) -> Job {
        let state = context.state();
        self.rights(context, &state).limit_job(&mut job);
        state.show_job(&mut job);
        job
    }

    /// Whether the user may see this resource now.
    pub fn sees(&self, context: &Context, state: &State, resource: &str) -> bool {
        let user = self.0.as_ref().map(|caller| &caller.user);
        user.is_none_or(|user| state.shows(self.rights(context, state), user, resource))
    }
}
