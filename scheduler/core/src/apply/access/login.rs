//! Creates invitations, exchanges invitations and single sign-ons for API tokens, and links users
//! to accounts of the identity provider.

use prost_types::Timestamp;
use trainyard_proto::v1::{GroupKind, Membership, Token, User};
use trainyard_shared::names::{TokenName, UserName, last_segment};
use trainyard_store::v1::{
    ApiToken, ChangeRole, CreateInvitation, CreateToken, CreateUser, Delete, LinkUser, Login,
    LoginPermit, ProviderAccount,
};

use crate::apply::access::certificates::forget;
use crate::apply::access::revocation::is_issuer;
use crate::apply::access::roles::MAX_GRANTS;
use crate::apply::context::{Applied, Context, incomplete, parse, required};
use crate::model::outcome::{Refusal, Reply};
use crate::model::time;
use crate::rules::access::login::has_expired;
use crate::state::State;

/// Most invitations of a user, and most single sign-ons that are remembered for a user.
const MAX_PERMITS: usize = 100;
/// Most single sign-on sessions of a user. A further one ends the oldest.
const MAX_SESSIONS: usize = 20;
/// How long an expired invitation is kept, so that its user is told that it has expired: 30 days.
const KEEP_EXPIRED_MS: u64 = 30 * 24 * 3_600_000;

impl State {
    pub(in crate::apply) fn create_invitation(
        &mut self,
        context: &mut Context,
        command: &CreateInvitation,
    ) -> Applied {
        let permit = required(&command.permit, "invitation")?;
        let name = parse::<UserName>(&permit.user)?.to_string();
        if self.access.permits.contains_key(&permit.id) {
            return Err(Refusal::already_exists("the invitation"));
        }
        if self.permits_of(&name, true, &context.now) >= MAX_PERMITS {
            let text = format!(
                "{name} has {MAX_PERMITS} invitations, which is the maximum; revoke them with `trainyard user invite --revoke`"
            );
            return Err(Refusal::precondition(&name, text));
        }
        for grant in &command.grants {
            self.check_grant(&name, grant)?;
        }
        let known = self.user(&name).map(|user| user.grants.len());
        if known.unwrap_or(0) + command.grants.len() > MAX_GRANTS {
            let text = format!("{name} would have more than {MAX_GRANTS} roles; revoke some first");
            return Err(Refusal::precondition(&name, text));
        }
        if known.is_none() {
            let user = Some(User {
                name: name.clone(),
                description: command.description.clone(),
                grants: command.grants.clone(),
                ..User::default()
            });
            let request_id = String::new();
            self.create_user(context, &CreateUser { user, request_id })?;
        }
        for grant in &command.grants {
            let change = ChangeRole {
                user: name.clone(),
                grant: Some(grant.clone()),
                revoke: false,
            };
            self.change_role(context, &change)?;
        }
        let permit = LoginPermit {
            inviter: context.user.clone(),
            ..permit.clone()
        };
        self.keep_permit(permit, &context.now);
        Ok(Reply::User(self.user(&name).cloned().unwrap_or_default()))
    }

    pub(in crate::apply) fn delete_invitations(&mut self, command: &Delete) -> Applied {
        let name = &command.name;
        Refusal::if_missing(self.user(name), name)?;
        forget(&mut self.access.permits, |it| {
            it.user == *name && !it.hash.is_empty()
        });
        Ok(Reply::None)
    }

    /// Revokes the invitations for and by a user who is being deleted.
    pub(in crate::apply) fn drop_permits_of(&mut self, name: &str) {
        let id = last_segment(name);
        forget(&mut self.access.permits, |it| {
            it.user == name || it.inviter == id || is_issuer(id, it.origin.as_ref())
        });
    }

    pub(in crate::apply) fn login(&mut self, context: &mut Context, command: &Login) -> Applied {
        let token = required(&command.token, "token")?;
        let parsed = parse::<TokenName>(&token.name)?;
        let (id, token_id) = (command.id.as_str(), parsed.id());
        let name = match &command.account {
            Some(account) if account.identity.is_none() => return Err(incomplete("identity")),
            Some(account) => self.account_user((id, account), token_id)?,
            None => self.invited_user((id, &command.hash), token_id, &context.now)?,
        };
        if name != parsed.user().to_string() {
            let text = "the user changed during the sign-in; sign in again";
            return Err(Refusal::precondition(&name, text));
        }
        if command.account.is_some() && self.permits_of(&name, false, &context.now) >= MAX_PERMITS {
            let text = format!(
                "{name} has signed in {MAX_PERMITS} times in a few minutes; wait, and sign in again"
            );
            return Err(Refusal::precondition(&name, text));
        }
        let create = CreateToken {
            token: Some(ApiToken {
                token: Some(token.clone()),
                hash: command.token_hash.clone(),
                ..ApiToken::default()
            }),
            by_user: command.account.is_some(),
        };
        let reply = self.create_token(context, &create)?;
        let mut permit = self.access.permits.get(id).cloned().unwrap_or_default();
        token_id.clone_into(&mut permit.token_id);
        if let Some(account) = &command.account {
            (permit.id, permit.user) = (id.to_owned(), name.clone());
            permit.expire_time = account.expire_time;
            self.start_session(context, &name, account, token);
        }
        self.keep_permit(permit, &context.now);
        Ok(reply)
    }

    /// The user's groups count until the session's token expires.
    fn start_session(
        &mut self,
        context: &mut Context,
        name: &str,
        account: &ProviderAccount,
        token: &Token,
    ) {
        if let Some(user) = self.access.users.get_mut(name) {
            user.oidc_identity.clone_from(&account.identity);
            user.etag = context.etag();
            if user.grants.is_empty() {
                // Otherwise the account would be an administrator if roles were no longer enforced.
                self.access.limited.insert(name.to_owned());
            }
        }
        let membership = Membership {
            kind: GroupKind::Oidc.into(),
            groups: account.groups.clone(),
            expire_time: token.expire_time,
            ..Membership::default()
        };
        self.set_membership(context, name, membership, false);
        let mut older = self.sessions_of(name);
        older.retain(|it| *it != token.name);
        for oldest in older.iter().rev().skip(MAX_SESSIONS - 1) {
            self.access.revoke(oldest);
        }
    }

    pub(in crate::apply) fn link_user(
        &mut self,
        context: &mut Context,
        command: &LinkUser,
    ) -> Applied {
        let name = &command.user;
        let user = Refusal::if_missing(self.user(name), name)?;
        if user.oidc_identity == command.identity {
            return Ok(Reply::User(user.clone()));
        }
        let identity = command.identity.as_ref();
        if let Some(other) = identity.and_then(|it| self.linked_user(it)) {
            let other = last_segment(&other.name);
            let text = format!(
                "this account is linked to {other}; first run `trainyard user link -n {other} --remove`"
            );
            return Err(Refusal::precondition(name, text));
        }
        let had_groups = (user.memberships.iter()).any(|it| it.kind() == GroupKind::Oidc);
        let user = User {
            oidc_identity: command.identity.clone(),
            etag: context.etag(),
            ..user.clone()
        };
        self.access.users.insert(name.clone(), user);
        for session in self.sessions_of(name) {
            self.access.revoke(&session);
        }
        if had_groups {
            let none = Membership {
                kind: GroupKind::Oidc.into(),
                expire_time: Some(context.now),
                ..Membership::default()
            };
            self.set_membership(context, name, none, false);
        }
        Ok(Reply::User(self.user(name).cloned().unwrap_or_default()))
    }

    /// The resource names of a user's single sign-on tokens, the oldest first.
    fn sessions_of(&self, user: &str) -> Vec<String> {
        let tokens = self.access.tokens_of(user);
        let mut sessions: Vec<&Token> = tokens.filter(|it| it.single_sign_on).collect();
        sessions.sort_by_key(|it| it.creation_time.as_ref().map(time::key));
        sessions.iter().map(|it| it.name.clone()).collect()
    }

    /// How many of a user's invitations, or of their single sign-ons, are remembered.
    fn permits_of(&self, user: &str, invitations: bool, now: &Timestamp) -> usize {
        let permits = self.access.permits.values();
        let of_kind = permits.filter(|it| it.user == user && it.hash.is_empty() != invitations);
        of_kind.filter(|it| !is_obsolete(it, now)).count()
    }

    fn keep_permit(&mut self, permit: LoginPermit, now: &Timestamp) {
        forget(&mut self.access.permits, |it| is_obsolete(it, now));
        self.access.permits.insert(permit.id.clone(), permit);
    }
}

fn is_obsolete(permit: &LoginPermit, now: &Timestamp) -> bool {
    let kept_ms = if permit.hash.is_empty() {
        0
    } else {
        KEEP_EXPIRED_MS
    };
    has_expired(permit.expire_time.as_ref(), &time::before_ms(now, kept_ms))
}
