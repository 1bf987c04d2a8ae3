//! Checks API tokens, and looks up users and their tokens.

use std::ops::Bound;

use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job, Token, User};

use crate::model::time;
use crate::rules::access::credentials::Lapsed;
use crate::state::State;

/// Why an API token is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenRefusal {
    /// There is none of this id: made up, revoked, or too new to be known here.
    #[error("this API token is unknown; it was revoked, or belongs to another site")]
    Unknown,
    /// The id is one, and the rest is wrong.
    #[error("the secret of this API token is wrong; copy the whole value")]
    Wrong(
        /// Resource name of the token.
        String,
    ),
    /// The token has expired.
    #[error(
        "this API token has expired; sign in again with `trainyard login`, or ask an administrator for an invitation or a new token"
    )]
    Expired(
        /// Resource name of the token.
        String,
    ),
    /// The dashboard session that stands for it has expired, or was not started here.
    #[error("this dashboard session has ended; sign in again")]
    SessionEnded,
    /// Its user is suspended, or an issuer has lost their role.
    #[error("{1}")]
    Lapsed(
        /// Resource name of the token.
        String,
        /// The reason.
        Lapsed,
    ),
}

impl TokenRefusal {
    /// Resource name of the token, for those who run the schedulers: it names the user.
    pub fn token(&self) -> Option<&str> {
        match self {
            Self::Unknown | Self::SessionEnded => None,
            Self::Wrong(name) | Self::Expired(name) | Self::Lapsed(name, _) => Some(name),
        }
    }
}

impl State {
    /// Whose the API token of this id is, if `hash` is that of its value: the last segment of the
    /// user's name.
    ///
    /// # Errors
    /// The reason, for its holder.
    pub fn token_holder(
        &self,
        id: &str,
        hash: &[u8],
        now: &Timestamp,
    ) -> Result<&str, TokenRefusal> {
        let kept = self.access.token_by_id(id);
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

    /// The API token with this ID, if `hash` is that of its value. It may have expired.
    pub fn token(&self, id: &str, hash: &[u8]) -> Option<&Token> {
        let (_, kept) = self.access.token_by_id(id)?;
        kept.token.as_ref().filter(|_| kept.hash == hash)
    }

    /// The hash of the value of the API token with this ID, to which a dashboard session is bound.
    pub fn token_hash(&self, id: &str) -> Option<&[u8]> {
        Some(&self.access.token_by_id(id)?.1.hash)
    }

    /// Whether someone has ended the dashboard session of this token that expires then.
    pub fn has_ended_session(&self, id: &str, expiry_nanos: i64) -> bool {
        self.access.token_by_id(id).is_some_and(|(_, kept)| {
            expiry_nanos <= kept.sessions_ended_through
                || kept.ended_sessions.contains(&expiry_nanos)
        })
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
        if parent == "users/-" {
            return self
                .access
                .tokens_after(after)
                .take(limit)
                .cloned()
                .collect();
        }
        let of_user = self.access.tokens_of(parent);
        let later = of_user.filter(|token| token.name.as_str() > after);
        later.take(limit).cloned().collect()
    }
}
