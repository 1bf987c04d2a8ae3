//! The tables of users, roles and API tokens. `rules::access` reads them, and `apply::access`
//! changes them.
//!
//! They are persistent maps, so capturing them for a snapshot is nearly free. The state stores only
//! the hash of a token.

use std::ops::Bound;

use imbl::{OrdMap, OrdSet};
use trainyard_proto::v1::{Group, Token, TrustedHost, User};
use trainyard_shared::names::last_segment;
use trainyard_store::v1::ApiToken;

use crate::state::audit::Audit;

/// Who may use the schedulers.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Access {
    /// By resource name.
    pub(crate) users: OrdMap<String, User>,
    /// Whether users without a role are denied everything.
    pub(crate) enforced: bool,
    /// Resource names of users who had a role and lost it, whether they are known still or not.
    /// Without a role they may do nothing, enforced or not. One who gets a role again is taken out.
    pub(crate) limited: OrdSet<String>,
    /// Resource names of users who got their first role while they could do everything, since roles
    /// were not enforced. They still can until roles are: an owner who gives a role must not take
    /// an administrator's rights by it.
    pub(crate) unlimited: OrdSet<String>,
    /// For each user name (not resource name) that was ever deleted, the index of its latest
    /// deletion. Older jobs do not belong to a later user of that name.
    pub(crate) deleted: OrdMap<String, u64>,
    /// Invitations and recent single sign-ons, by ID.
    pub(crate) permits: OrdMap<String, trainyard_store::v1::LoginPermit>,
    /// The groups that have a role, by resource name.
    pub(crate) groups: OrdMap<String, Group>,
    /// The hosts that may identify their users, by resource name.
    pub(crate) trusted_hosts: OrdMap<String, TrustedHost>,
    pub(crate) audit: Audit,
    /// By resource name, so that those of a user stand together.
    tokens: OrdMap<String, ApiToken>,
    /// Resource names by last segment, which is what a value says of its token.
    by_id: OrdMap<String, String>,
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

    /// The token with this last segment, and its resource name.
    pub(crate) fn token_by_id(&self, id: &str) -> Option<(&String, &ApiToken)> {
        self.tokens.get_key_value(self.by_id.get(id)?)
    }

    /// The tokens after this resource name, in order.
    pub(crate) fn tokens_after(&self, name: &str) -> impl Iterator<Item = &Token> {
        let from = (Bound::Excluded(name.to_owned()), Bound::Unbounded);
        let later = self.tokens.range(from);
        later.filter_map(|(_, kept)| kept.token.as_ref())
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

    /// The token with this resource name.
    pub(crate) fn token_mut(&mut self, name: &str) -> Option<&mut ApiToken> {
        self.tokens.get_mut(name)
    }

    /// Stores when these tokens were last used.
    pub(crate) fn record_uses(&mut self, used: &[Token]) {
        for report in used {
            let kept = self.tokens.get_mut(&report.name);
            let seconds = |token: &Token| token.last_use_time.map(|time| time.seconds);
            if let Some(token) = kept.and_then(|kept| kept.token.as_mut())
                && seconds(token) < seconds(report)
            {
                token.last_use_time = report.last_use_time;
            }
        }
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
