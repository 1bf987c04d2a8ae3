//! Decides which user an invitation or an account of the identity provider signs in as.
//!
//! An account is identified by issuer and subject. The name that the provider sends is used only at
//! the first sign-in, and must never give access to an existing user unless the site has chosen to
//! link users by name.

use prost_types::Timestamp;
use trainyard_proto::v1::{GroupKind, OidcIdentity, Role, RoleGrant, User};
use trainyard_shared::names::{UserName, last_segment};
use trainyard_shared::text;
use trainyard_store::v1::{LoginPermit, ProviderAccount};

use crate::model::outcome::Refusal;
use crate::model::replay::wording;
use crate::model::time;
use crate::state::State;

/// Whether an invitation or a sign-in has expired.
pub(crate) fn has_expired(end: Option<&Timestamp>, now: &Timestamp) -> bool {
    end.is_none_or(|end| time::passed(end, now))
}

impl State {
    /// The resource name of the user whom this invitation signs in with the token `token_id`.
    ///
    /// # Errors
    /// The invitation is unknown, used or expired.
    pub fn invited_user(
        &self,
        (id, hash): (&str, &[u8]),
        token_id: &str,
        now: &Timestamp,
    ) -> Result<String, Refusal> {
        let permit = self.access.permits.get(id);
        let Some(permit) = permit.filter(|it| !it.hash.is_empty() && it.hash == hash) else {
            let text = "this invitation is unknown or was revoked; ask an administrator for a new one (`trainyard user invite`)";
            return Err(Refusal::precondition("", text));
        };
        let problem = if self.is_used(permit, token_id) {
            "was already used".to_owned()
        } else if has_expired(permit.expire_time.as_ref(), now) {
            let end = permit.expire_time.unwrap_or_default();
            format!(
                "expired at {}",
                wording::moment(&end, self.level, text::time::format)
            )
        } else {
            return Ok(permit.user.clone());
        };
        let text = format!(
            "this invitation {problem}; ask an administrator for a new one (`trainyard user invite -n {}`)",
            last_segment(&permit.user)
        );
        Err(Refusal::precondition(&permit.user, text))
    }

    /// A request whose response was lost may be repeated while its token exists.
    fn is_used(&self, permit: &LoginPermit, token_id: &str) -> bool {
        let is_repeat =
            permit.token_id == token_id && self.access.name_of_token(token_id).is_some();
        !permit.token_id.is_empty() && !is_repeat
    }

    /// The user who is linked to this account.
    pub(crate) fn linked_user(&self, identity: &OidcIdentity) -> Option<&User> {
        let mut users = self.access.users.values();
        users.find(|user| user.oidc_identity.as_ref() == Some(identity))
    }

    /// The resource name of the user, who may not exist yet, whom the single sign-on `id` signs in
    /// with the token `token_id`.
    ///
    /// # Errors
    /// Why the account is not accepted, and what an administrator can do.
    pub fn account_user(
        &self,
        (id, account): (&str, &ProviderAccount),
        token_id: &str,
    ) -> Result<String, Refusal> {
        if !self.access.enforced {
            let text = "single sign-on is disabled while roles are not enforced; an administrator can run `trainyard user enforce`";
            return Err(Refusal::precondition("", text));
        }
        let permit = self.access.permits.get(id);
        if let Some(used) = permit.filter(|it| !it.hash.is_empty() || self.is_used(it, token_id)) {
            let text = "the code of this sign-in was already used; sign in again";
            return Err(Refusal::precondition(&used.user, text));
        }
        let identity = account.identity.clone().unwrap_or_default();
        if let Some(user) = self.linked_user(&identity) {
            return Ok(user.name.clone());
        }
        let link = format!(
            "`trainyard user link -n USER --subject '{}'`",
            identity.subject.replace('\'', r"'\''")
        );
        let Ok(name) = UserName::new(&account.username) else {
            let text = format!(
                "the identity provider sent no valid user name or verified email address for your account (up to 64 letters, digits, \
                 `-`, `_`, `.` and `@`); an administrator can create a user for you and run {link}"
            );
            return Err(Refusal::precondition("", text));
        };
        let (id, name) = (name.id(), name.to_string());
        let refuse = |problem: String| Err(Refusal::precondition(&name, problem));
        let taken = || {
            refuse(format!(
                "the name {id} belongs to a user who is not linked to your account at the identity provider; an administrator can \
                 link your account with {link}"
            ))
        };
        match self.user(&name) {
            _ if account.is_reserved => taken(),
            Some(user) if account.may_link && may_be_linked(user) => Ok(name.clone()),
            Some(_) => taken(),
            None if self.access.deleted.contains_key(id) => refuse(format!(
                "the user {id} was deleted; an administrator can create the user again and run {link}"
            )),
            None if !self.groups_have_role(GroupKind::Oidc, &account.groups) => refuse(format!(
                "none of the {} groups of {id} at the identity provider has a role here; an administrator can grant one with \
                 `trainyard group update -n oidc:GROUP --grant ROLE`, or create a user for you and run {link}",
                account.groups.len()
            )),
            None if self.is_name_in_use(id, account.may_link) => taken(),
            None => Ok(name.clone()),
        }
    }

    /// Whether a name that no user has exactly is still not free. Directories often ignore case,
    /// and a client with a certificate needs no user.
    fn is_name_in_use(&self, id: &str, may_link: bool) -> bool {
        let mut users = self.access.users.keys();
        let client = format!("client/{id}");
        users.any(|name| last_segment(name).eq_ignore_ascii_case(id))
            || !may_link
                && (self.certificates().any(|it| it.name == client)
                    || self.jobs.all_models().any(|(_, job)| job.user == id))
    }
}

/// Operators and administrators are linked only by an administrator.
fn may_be_linked(user: &User) -> bool {
    let inherited = user.memberships.iter().flat_map(|it| &it.grants);
    let is_privileged = |grant: &RoleGrant| grant.role() >= Role::Operator;
    user.oidc_identity.is_none() && !user.grants.iter().chain(inherited).any(is_privileged)
}
