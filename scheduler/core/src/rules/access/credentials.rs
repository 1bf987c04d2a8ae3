//! A credential never exceeds or outlives its source.
//!
//! No credential stores a role. Whenever one is used, this file decides from the present state
//! whether its user and its creators still stand behind it, and how much of the user's rights it
//! carries. So a credential works again when its source gets its rights back.

use std::fmt;

use prost_types::Timestamp;
use trainyard_proto::v1::{JobCredential, JoinTokenKind, Origin, Role, Subscription, Token};
use trainyard_store::v1::Caller;

use crate::model::job::workspace_of;
use crate::rules::access::roles::{Denied, Need, Rights, name_of};
use crate::state::State;

/// The credential of a request, as `Caller.credential` and the audit trail name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential<'a> {
    /// An API token, by ID.
    Token(&'a str),
    /// A dashboard session, by the ID of its API token.
    Session(&'a str),
    /// A certificate, by serial number.
    Certificate(&'a str),
    /// The credential of a job, by resource name.
    Job(&'a str),
    /// A sign-in by uid, by the name of the trusted host.
    Host(&'a str),
    /// An invitation, by ID.
    Invitation(&'a str),
    /// A join token, by ID.
    JoinToken(&'a str),
    /// An account at the identity provider.
    SingleSignOn,
}

impl fmt::Display for Credential<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(id) => write!(f, "token/{id}"),
            Self::Session(id) => write!(f, "session/{id}"),
            Self::Certificate(serial) => write!(f, "certificate/{serial}"),
            Self::Job(name) => write!(f, "job/{name}"),
            Self::Host(name) => write!(f, "host/{name}"),
            Self::Invitation(id) => write!(f, "invitation/{id}"),
            Self::JoinToken(id) => write!(f, "joinToken/{id}"),
            Self::SingleSignOn => f.write_str("singleSignOn"),
        }
    }
}

/// The ID of the API token that is behind a request.
fn token_id(caller: &Caller) -> Option<&str> {
    let (kind, id) = caller.credential.split_once('/')?;
    matches!(kind, "token" | "session").then_some(id)
}

/// What a decision about a credential needs besides the state.
#[derive(Debug, Clone, Copy)]
pub struct Present<'a> {
    /// The administrators of the schedulers' configuration.
    pub administrators: &'a [String],
    /// The time of the request.
    pub now: Timestamp,
}

/// Why a credential does not work now: one sentence with the way out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Lapsed(pub String);

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessRefusal {
    /// The credential does not work now.
    Lapsed(Lapsed),
    /// The user lacks a role.
    Denied(Denied),
    /// The credential allows less than the request needs. With the reason for programs, and the
    /// message.
    Limited(&'static str, String),
}

/// How much of its user's rights a credential carries.
#[derive(Debug, Clone, Copy)]
struct Limit<'a> {
    /// Empty: all workspaces and the site.
    workspace: &'a str,
    highest: Role,
}

impl State {
    /// What a user may do now with a credential that has no limit.
    pub fn present_rights(&self, user: &str, present: &Present<'_>) -> Rights<'_> {
        if self.is_user_suspended(user) {
            return Rights::Roles(&[]);
        }
        if present.administrators.iter().any(|name| name == user) {
            return Rights::All;
        }
        // Until the leader has brought the setting into the log, it counts here.
        self.rights_at(user, !present.administrators.is_empty(), &present.now)
    }

    /// What a request may do: its user's rights, reduced to what its credential carries.
    pub fn rights_of(&self, caller: &Caller, present: &Present<'_>) -> Rights<'_> {
        let rights = self.present_rights(&caller.user, present);
        match self.limit_of(caller) {
            Ok(None) => rights,
            Ok(Some(limit)) if limit.workspace.is_empty() => rights.read_only(),
            Ok(Some(Limit { workspace, highest })) => {
                let mut roles = [Role::Owner, Role::Contributor, Role::Reader].into_iter();
                let role = roles.find(|role| *role <= highest && rights.include(*role, workspace));
                Rights::Workspace(role.unwrap_or_default(), workspace)
            }
            Err(_) => Rights::Workspace(Role::Unspecified, ""),
        }
    }

    /// Whether a request may use its user's Unix account. A credential for reading may not: it
    /// could read the user's other credentials.
    pub fn acts_as_account(&self, caller: &Caller) -> bool {
        let limit = self.limit_of(caller);
        limit.is_ok_and(|limit| limit.is_none_or(|limit| limit.highest > Role::Reader))
    }

    /// The value of `Job.only_workspace` for the jobs that this request creates.
    pub fn limits_jobs(&self, caller: &Caller) -> bool {
        let token = token_id(caller).and_then(|id| self.token_with_id(id));
        token.is_some_and(|token| !token.workspace.is_empty())
            || self
                .jobs
                .model(&caller.job)
                .is_some_and(|job| job.only_workspace)
    }

    fn limit_of(&self, caller: &Caller) -> Result<Option<Limit<'_>>, Lapsed> {
        if !caller.job.is_empty() {
            let job = self.jobs.model(&caller.job);
            let workspace = self.workspaces.get(workspace_of(&caller.job));
            let (job, workspace) = job.zip(workspace).ok_or_else(|| {
                Lapsed(format!("this credential ended with its job {}", caller.job))
            })?;
            let highest = match job.spec.as_ref().map(|spec| spec.credential()) {
                Some(JobCredential::None) => Role::Unspecified,
                Some(JobCredential::Reader) => Role::Reader,
                _ => Role::Contributor,
            };
            let workspace = &workspace.name;
            return Ok(Some(Limit { workspace, highest }));
        }
        let Some(id) = token_id(caller) else {
            return Ok(None);
        };
        let token = self.token_with_id(id);
        let token = token.ok_or_else(|| Lapsed("this API token was revoked".to_owned()))?;
        let highest = if token.read_only {
            Role::Reader
        } else {
            Role::Owner
        };
        let workspace = token.workspace.as_str();
        let is_limited = token.read_only || !workspace.is_empty();
        Ok(is_limited.then_some(Limit { workspace, highest }))
    }

    /// Decides whether a request may be made that needs this for the resource.
    ///
    /// # Errors
    /// Whether the credential, its limit or the user's roles are the obstacle.
    pub fn authorize_caller(
        &self,
        caller: &Caller,
        present: &Present<'_>,
        need: Need,
        resource: &str,
    ) -> Result<(), AccessRefusal> {
        let user = caller.user.as_str();
        self.check_active(user).map_err(AccessRefusal::Lapsed)?;
        let limit = self.limit_of(caller).map_err(AccessRefusal::Lapsed)?;
        let decided = self.authorize(user, self.rights_of(caller, present), need, resource);
        let Some(limit) = limit else {
            return decided.map_err(AccessRefusal::Denied);
        };
        match decided {
            // Readers may end their own jobs, but a credential for reading changes nothing.
            Ok(()) if need != Need::EndJob || limit.highest > Role::Reader => Ok(()),
            Err(denied) if limit.covers(&denied) => Err(AccessRefusal::Denied(denied)),
            _ => Err(limit.refusal(caller)),
        }
    }

    fn token_with_id(&self, id: &str) -> Option<&Token> {
        self.access.token_by_id(id)?.1.token.as_ref()
    }

    pub(crate) fn is_user_suspended(&self, user: &str) -> bool {
        let known = self.user(&format!("users/{user}"));
        known.is_some_and(|user| user.suspend_time.is_some())
    }

    /// Refuses every credential of a suspended user.
    ///
    /// # Errors
    /// The user is suspended.
    pub fn check_active(&self, user: &str) -> Result<(), Lapsed> {
        if self.is_user_suspended(user) {
            return Err(Lapsed(format!(
                "the user {user} is suspended; an administrator can end the suspension with `trainyard user resume -n {user}`"
            )));
        }
        Ok(())
    }

    /// The origin of a credential that this request creates. `holder`: the user of a new API token.
    pub fn origin_of(&self, caller: &Caller, holder: Option<&str>) -> Origin {
        let mut issuers = self.issuers_of(caller).to_vec();
        if holder.is_some_and(|holder| holder != caller.user) && !issuers.contains(&caller.user) {
            issuers.push(caller.user.clone());
        }
        // A token has its own user's rights anyway.
        issuers.retain(|issuer| Some(issuer.as_str()) != holder);
        Origin {
            user: caller.user.clone(),
            credential: caller.credential.clone(),
            issuers,
        }
    }

    /// The administrators on whom the API token of this request depends.
    pub fn issuers_of(&self, caller: &Caller) -> &[String] {
        let token = token_id(caller).and_then(|id| self.token_with_id(id));
        issuers(token.and_then(|token| token.origin.as_ref()))
    }

    /// Checks that an API token's user and issuers still stand behind it.
    ///
    /// # Errors
    /// Who does not.
    pub fn check_token_source(&self, token: &Token, present: &Present<'_>) -> Result<(), Lapsed> {
        self.check_active(token.name.split('/').nth(1).unwrap_or_default())?;
        let source = (None, token.origin.as_ref());
        self.check_source("API token", source, &replace("user invite"), present)
    }

    /// Checks that the creator of a join token could still create it. The tokens of `init` have no
    /// creator.
    ///
    /// # Errors
    /// The role that they have lost.
    pub fn check_join_token_source(&self, name: &str, present: &Present<'_>) -> Result<(), Lapsed> {
        let kept = self.certificates.tokens.get(name);
        let token = kept.and_then(|kept| kept.token.as_ref());
        let Some(token) = token.filter(|token| !token.user.is_empty()) else {
            return Ok(());
        };
        let (role, command) = match token.kind() {
            JoinTokenKind::Member => (Role::Administrator, "member token create"),
            JoinTokenKind::Node | JoinTokenKind::Unspecified => {
                (Role::Operator, "node token create")
            }
        };
        let source = (Some((token.user.as_str(), role)), token.origin.as_ref());
        self.check_source("join token", source, &replace(command), present)
    }

    /// Checks that the creator of an invitation could still create it.
    ///
    /// # Errors
    /// They could not, or the invited user is suspended.
    pub fn check_invitation_source(&self, id: &str, present: &Present<'_>) -> Result<(), Lapsed> {
        let Some(permit) = self.access.permits.get(id) else {
            return Ok(());
        };
        self.check_active(permit.user.strip_prefix("users/").unwrap_or_default())?;
        let inviter = Some(permit.inviter.as_str()).filter(|inviter| !inviter.is_empty());
        let creator = inviter.map(|inviter| (inviter, Role::Administrator));
        let source = (creator, permit.origin.as_ref());
        self.check_source("invitation", source, &replace("user invite"), present)
    }

    /// Checks the issuers of the token with which a subscription was created, so that its messages
    /// do not outlive that token's source.
    ///
    /// # Errors
    /// Who no longer stands behind it.
    pub fn check_subscription_source(
        &self,
        subscription: &Subscription,
        present: &Present<'_>,
    ) -> Result<(), Lapsed> {
        let source = (None, subscription.origin.as_ref());
        self.check_source(
            "subscription",
            source,
            "delete it and create it again",
            present,
        )
    }

    fn check_source(
        &self,
        noun: &str,
        (creator, origin): (Option<(&str, Role)>, Option<&Origin>),
        remedy: &str,
        present: &Present<'_>,
    ) -> Result<(), Lapsed> {
        let issuers = issuers(origin).iter();
        let issuers = issuers.map(|issuer| (issuer.as_str(), Role::Administrator));
        let mut sources = creator.into_iter().chain(issuers);
        let lost =
            sources.find(|(user, role)| !self.present_rights(user, present).include(*role, ""));
        let Some((user, role)) = lost else {
            return Ok(());
        };
        let why = if self.is_user_suspended(user) {
            "is suspended".to_owned()
        } else if self.rights(user, true).include(role, "") {
            let role = name_of(role);
            format!("has the role {role} only through a group and must sign in again to renew it")
        } else {
            format!("no longer has the role {}", name_of(role))
        };
        Err(Lapsed(format!(
            "this {noun} depends on the user {user}, who {why}; {remedy}"
        )))
    }

    /// Whether only groups let this user grant roles in the workspace, or in the site if it is
    /// empty. Such a user must not grant themselves a role, which they would keep after leaving the
    /// groups.
    pub fn grants_through_groups(
        &self,
        user: &str,
        workspace: &str,
        present: &Present<'_>,
    ) -> bool {
        let Rights::Member(own, ..) = self.present_rights(user, present) else {
            return false;
        };
        let decided = self.authorize(user, Rights::Roles(own), Need::GiveRole, workspace);
        decided.is_err()
    }
}

fn replace(command: &str) -> String {
    format!("ask an administrator to replace it (`trainyard {command}`)")
}

/// The administrators on whom a credential with this origin depends.
pub(crate) fn issuers(origin: Option<&Origin>) -> &[String] {
    origin.map_or(&[], |origin| &origin.issuers)
}

impl Limit<'_> {
    /// Whether the credential would carry the role that is missing, if its user had it.
    fn covers(&self, denied: &Denied) -> bool {
        let is_inside = self.workspace.is_empty() || denied.workspace == self.workspace;
        denied.in_any_workspace || is_inside && denied.role <= self.highest
    }

    fn refusal(&self, caller: &Caller) -> AccessRefusal {
        let workspace = self.workspace;
        let allowed = match self.highest {
            Role::Owner => format!("act in {workspace}"),
            Role::Contributor => format!("act as a contributor in {workspace}"),
            _ if workspace.is_empty() => "read".to_owned(),
            _ => format!("read {workspace}"),
        };
        if caller.job.is_empty() {
            let text = format!(
                "this API token can only {allowed}, and cannot manage tokens or subscriptions; send this request with another credential"
            );
            return AccessRefusal::Limited("TOKEN_LIMITED", text);
        }
        let text = format!(
            "the credential of a job can only {allowed}; send this request from a login node, or with an API token"
        );
        AccessRefusal::Limited("JOB_CREDENTIAL", text)
    }
}
