//! Creates, updates and deletes users and their API tokens.

use trainyard_proto::v1::{GroupKind, User};
use trainyard_shared::names::{TokenName, UserName, last_segment};
use trainyard_store::v1::{ApiToken, CreateToken, CreateUser, Delete, UpdateUser};

use crate::apply::access::roles::{last_administrator, sort_grants};
use crate::apply::context::{Applied, Context, check_etag, parse, paths_of, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, Reply};
use crate::rules::access::login::has_expired;
use crate::state::State;

/// Most API tokens of a user.
const MAX_TOKENS: usize = 100;
/// Longest description.
const MAX_TEXT: usize = 1_000;

impl State {
    pub(in crate::apply) fn create_user(
        &mut self,
        context: &Context,
        command: &CreateUser,
    ) -> Applied {
        let wanted = required(&command.user, "user")?;
        let name = parse::<UserName>(&wanted.name)?.to_string();
        // A user has no UUID: the entry that made it stands for it.
        let find = |s: &Self, n: &str| {
            let user = s.user(n)?;
            let made = user.creation_time.as_ref().map(ToString::to_string);
            Some((made.unwrap_or_default(), Reply::User(user.clone())))
        };
        if let Some(reply) = self.replay(&command.request_id, &name, find) {
            return reply;
        }
        if self.access.users.contains_key(&name) {
            return Err(Refusal::already_exists(&name));
        }
        check_text(&name, &wanted.description)?;
        let mut grants = wanted.grants.clone();
        for grant in &grants {
            self.check_grant(&name, grant)?;
        }
        sort_grants(&mut grants);
        let user = User {
            name: name.clone(),
            description: wanted.description.clone(),
            grants,
            unix_uid: wanted.unix_uid,
            creation_time: Some(context.now),
            etag: context.etag(),
            ..User::default()
        };
        self.requests
            .remember(&command.request_id, &name, &context.now.to_string());
        self.forget_limit(&user);
        self.access.users.insert(name, user.clone());
        Ok(Reply::User(user))
    }

    pub(in crate::apply) fn update_user(
        &mut self,
        context: &Context,
        command: &UpdateUser,
    ) -> Applied {
        let wanted = required(&command.user, "user")?;
        let name = &wanted.name;
        let current = Refusal::if_missing(self.user(name), name)?;
        check_etag(name, &wanted.etag, &current.etag)?;
        let mut updated = current.clone();
        for path in paths_of(&command.update_mask) {
            match path.as_str() {
                "description" => updated.description.clone_from(&wanted.description),
                "unix_uid" if self.level.has(Feature::GROUPS) => {
                    if updated.unix_uid != wanted.unix_uid {
                        updated
                            .memberships
                            .retain(|it| it.kind() != GroupKind::Unix);
                    }
                    updated.unix_uid = wanted.unix_uid;
                }
                other => {
                    let text =
                        format!("{other} cannot be changed; only the description can be changed");
                    return Err(Refusal::invalid_field(name, "updateMask", text));
                }
            }
        }
        check_text(name, &updated.description)?;
        updated.etag = context.etag();
        self.access.users.insert(name.clone(), updated.clone());
        Ok(Reply::User(updated))
    }

    /// Also takes away what the user could still act with. Replies with the number of cancelled
    /// jobs.
    pub(in crate::apply) fn delete_user(
        &mut self,
        context: &mut Context,
        command: &Delete,
    ) -> Applied {
        let name = &command.name;
        let current = Refusal::if_missing(self.user(name), name)?;
        check_etag(name, &command.etag, &current.etag)?;
        let current = current.clone();
        self.check_last_administrator(name)?;
        let id = last_segment(name);
        let revokes = self.level.has(Feature::REVOCATION);
        if revokes && context.user == id && self.administrators(2).iter().all(|it| it == name) {
            // Even where roles are not enforced: the caller's certificate may be the only one.
            return Err(last_administrator(name));
        }
        self.limit(&current);
        // A user who is created again has only the roles that are granted then.
        self.access.unlimited.remove(name);
        let tokens = self.access.tokens_of(name).map(|token| token.name.clone());
        for token in tokens.collect::<Vec<_>>() {
            self.access.revoke(&token);
        }
        self.access.users.remove(name);
        self.drop_permits_of(name);
        Ok(if revokes {
            Reply::Count(self.revoke_user(context, id))
        } else {
            Reply::None
        })
    }

    /// A token of the same name is that of a create whose answer was lost: it gets another value.
    pub(in crate::apply) fn create_token(
        &mut self,
        context: &Context,
        command: &CreateToken,
    ) -> Applied {
        let kept = required(&command.token, "token")?;
        let wanted = required(&kept.token, "token")?;
        let parsed = parse::<TokenName>(&wanted.name)?;
        let (name, user) = (parsed.to_string(), parsed.user().to_string());
        if !command.by_user && !self.access.users.contains_key(&user) {
            return Err(Refusal::not_found(&user));
        }
        let known = self.access.name_of_token(parsed.id());
        if known.is_some_and(|other| *other != name) {
            return Err(Refusal::already_exists(&name));
        }
        let is_new = known.is_none();
        check_text(&name, &wanted.description)?;
        if !wanted.workspace.is_empty() && !self.workspaces.contains_key(&wanted.workspace) {
            return Err(Refusal::not_found(&wanted.workspace));
        }

        if has_expired(wanted.expire_time.as_ref(), &context.now) {
            let text = "is in the past; choose a later time";
            return Err(Refusal::invalid_field(&name, "token.expireTime", text));
        }
        // Creating a token removes the user's expired ones.
        let of_user = self.access.tokens_of(&user);
        let (over, live): (Vec<_>, Vec<_>) =
            of_user.partition(|token| has_expired(token.expire_time.as_ref(), &context.now));
        if is_new && live.len() >= MAX_TOKENS {
            let text = format!(
                "{user} has {MAX_TOKENS} API tokens, which is the maximum; delete some first"
            );
            return Err(Refusal::precondition(&user, text));
        }
        let over: Vec<String> = over.iter().map(|token| token.name.clone()).collect();
        for token in &over {
            self.access.revoke(token);
        }
        if !self.access.users.contains_key(&user) {
            let known_from_now = User {
                name: user.clone(),
                creation_time: Some(context.now),
                etag: context.etag(),
                ..User::default()
            };
            self.access.users.insert(user, known_from_now);
        }
        let mut token = wanted.clone();
        token.creation_time = Some(context.now);
        self.access.keep(ApiToken {
            token: Some(token.clone()),
            hash: kept.hash.clone(),
            ..ApiToken::default()
        });
        Ok(Reply::Token(token))
    }

    pub(in crate::apply) fn delete_token(&mut self, command: &Delete) -> Applied {
        if self.access.revoke(&command.name) {
            Ok(Reply::None)
        } else {
            Err(Refusal::not_found(&command.name))
        }
    }
}

fn check_text(name: &str, description: &str) -> Result<(), Refusal> {
    if description.len() > MAX_TEXT {
        let text = format!(
            "has {} bytes; at most {MAX_TEXT} are taken",
            description.len()
        );
        return Err(Refusal::invalid_field(name, "description", text));
    }
    Ok(())
}
