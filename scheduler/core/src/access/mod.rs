//! Users, roles and API tokens as the state keeps them, and looks at them. Commands that change them are in `apply::access`.
//!
//! All of it lies in persistent maps, so that a look costs nothing and a snapshot neither. The state knows a token by the hash of its
//! value alone.

mod audit;
mod bindings;
mod guests;
mod roles;

use std::ops::Bound;

use imbl::{OrdMap, OrdSet};
use prost_types::Timestamp;
use trainyard_proto::store::v1::ApiToken;
use trainyard_proto::v1::{ExecutionState, Job, Token, User};
use trainyard_shared::names::last_segment;

use crate::state::State;
use crate::time;

pub(crate) use audit::Audit;
pub use audit::{OK, escape_record, reason};
pub use roles::{Denied, Need, Rights, name_of};

/// Who may use the schedulers.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Access {
    /// By resource name.
    pub(crate) users: OrdMap<String, User>,
    /// Whether whoever has no role may do nothing.
    pub(crate) enforced: bool,
    /// Resource names of users who had a role and lost it, whether they are known still or not. Without a role they may do nothing,
    /// enforced or not. One who gets a role again is taken out.
    pub(crate) limited: OrdSet<String>,
    /// Resource names of users who got their first role while they could do everything, since roles were not enforced. They still can until
    /// roles are: an owner who gives a role must not take an administrator's rights by it.
    pub(crate) unlimited: OrdSet<String>,
    /// For each user name (not resource name) that was ever deleted, the index of its latest deletion. Older jobs do not belong to a later
    /// user of that name.
    pub(crate) deleted: OrdMap<String, u64>,
    pub(crate) audit: Audit,
    /// By resource name, so that those of a user stand together.
    tokens: OrdMap<String, ApiToken>,
    /// Resource names by last segment, which is what a value says of its token.
    by_id: OrdMap<String, String>,
}

/// Why an API token is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenRefusal {
    /// There is none of this id: made up, revoked, or too new to be known here.
    #[error("there is no such API token; it was revoked, or is of another site")]
    Unknown,
    /// The id is one, and the rest is wrong.
    #[error("the secret of this API token is wrong; copy the whole value")]
    Wrong(
        /// Resource name of the token.
        String,
    ),
    /// Its time is over.
    #[error("this API token has expired; make a new one: trainyard token create")]
    Expired(
        /// Resource name of the token.
        String,
    ),
}

impl TokenRefusal {
    /// Resource name of the token, for those who run the schedulers: it names the user.
    pub fn token(&self) -> Option<&str> {
        match self {
            Self::Unknown => None,
            Self::Wrong(name) | Self::Expired(name) => Some(name),
        }
    }
}

impl Access {
    /// As a snapshot has them.
    pub(crate) fn new(users: Vec<User>, tokens: Vec<ApiToken>, enforced: bool) -> Self {
        let mut access = Self {
            enforced,
            users: users.into_iter().map(|u| (u.name.clone(), u)).collect(),
            ..Self::default()
        };
        for token in tokens {
            access.keep(token);
        }
        access
    }

    /// For a snapshot, in order of name.
    pub(crate) fn tokens(&self) -> impl Iterator<Item = &ApiToken> {
        self.tokens.values()
    }

    /// The resource name of the token with this last segment.
    pub(crate) fn name_of_token(&self, id: &str) -> Option<&String> {
        self.by_id.get(id)
    }

    /// Those of a user, in order of name.
    pub(crate) fn tokens_of(&self, user: &str) -> impl Iterator<Item = &Token> {
        let prefix = format!("{user}/tokens/");
        let from = (Bound::Included(prefix.clone()), Bound::Unbounded);
        self.tokens
            .range(from)
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .filter_map(|(_, kept)| kept.token.as_ref())
    }

    /// Adds a token, or puts it in the place of the one that has its name.
    pub(crate) fn keep(&mut self, kept: ApiToken) {
        let Some(name) = kept.token.as_ref().map(|token| token.name.clone()) else {
            return;
        };
        self.by_id
            .insert(last_segment(&name).to_owned(), name.clone());
        self.tokens.insert(name, kept);
    }

    /// Takes a token away. Says whether there was one.
    pub(crate) fn revoke(&mut self, name: &str) -> bool {
        let was_there = self.tokens.remove(name).is_some();
        if was_there {
            // Else the id may be that of another user's token.
            self.by_id.remove(last_segment(name));
        }
        was_there
    }
}

impl State {
    /// Whose the API token of this id is, if `hash` is that of its value: the last segment of the user's name.
    ///
    /// # Errors
    /// The reason, for its holder.
    pub fn token_holder(
        &self,
        id: &str,
        hash: &[u8],
        now: &Timestamp,
    ) -> Result<&str, TokenRefusal> {
        let kept = self
            .access
            .name_of_token(id)
            .and_then(|name| self.access.tokens.get_key_value(name));
        let (name, kept) = kept.ok_or(TokenRefusal::Unknown)?;
        // Both are hashes: how far they are alike tells nothing of the value.
        if kept.hash != hash {
            return Err(TokenRefusal::Wrong(name.clone()));
        }
        let end = kept.token.as_ref().and_then(|token| token.expire_time);
        if end.is_none_or(|end| time::passed(&end, now)) {
            return Err(TokenRefusal::Expired(name.clone()));
        }
        Ok(name.split('/').nth(1).unwrap_or_default())
    }

    /// Whether the user who created this job was deleted since.
    pub(crate) fn is_orphan(&self, job: &Job) -> bool {
        let deleted = self.access.deleted.get(&job.user);
        deleted.is_some_and(|index| job.sequence < *index)
    }

    /// Resource names of the running jobs of a user name, in order.
    pub fn running_jobs_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a str> {
        let runs =
            move |job: &Job| job.user == user && job.execution_state() == ExecutionState::Running;
        let jobs = self.jobs.all_models();
        jobs.filter_map(move |(name, job)| runs(job).then_some(&**name))
    }

    /// One user.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.access.users.get(name)
    }

    /// At most `limit` users after the resource name `after` (exclusive; empty: from the start).
    pub fn users(&self, after: &str, limit: usize) -> Vec<User> {
        let from = (Bound::Excluded(after.to_owned()), Bound::Unbounded);
        let users = self.access.users.range(from);
        users.take(limit).map(|(_, user)| user.clone()).collect()
    }

    /// A page of the API tokens of `users/{user}`, or of all with `users/-`.
    pub fn tokens(&self, parent: &str, after: &str, limit: usize) -> Vec<Token> {
        let from = (Bound::Excluded(after.to_owned()), Bound::Unbounded);
        let all = || {
            let kept = self.access.tokens.range(from);
            kept.filter_map(|(_, kept)| kept.token.as_ref())
        };
        if parent == "users/-" {
            return all().take(limit).cloned().collect();
        }
        let of_user = self.access.tokens_of(parent);
        let later = of_user.filter(|token| token.name.as_str() > after);
        later.take(limit).cloned().collect()
    }
}
