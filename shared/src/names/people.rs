//! Names of users and of their API tokens.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use super::{
    DASH_RULE, MAX_ID_LEN, NameError, check_id, first_segments, id_error, last_segment, shorten,
    split,
};

const USER_ID_RULE: &str = "use 1 to 64 letters (a-z, A-Z), digits, `-`, `_`, `.` and `@`";

name_type!(
    /// `users/USER`, a person or program that uses the schedulers.
    UserName,
    "user",
    "users/USER"
);
name_type!(
    /// `users/USER/tokens/TOKEN`, an API token.
    TokenName,
    "token",
    "users/USER/tokens/TOKEN"
);

/// Checks the id of a user, which is what a client's certificate can name: 1 to 64 of
/// `[A-Za-z0-9_.@-]`, and not `-` alone.
pub fn check_user_id(id: &str) -> Result<(), NameError> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'@');
    if id.is_empty() || id.len() > MAX_ID_LEN || !id.bytes().all(allowed) {
        return Err(id_error("user", id, USER_ID_RULE));
    }
    if id == "-" {
        return Err(id_error("user", id, DASH_RULE));
    }
    Ok(())
}

top_level!(UserName, "users", check_user_id);

impl TokenName {
    /// Fails if `id` is not valid.
    pub fn new(user: &UserName, id: &str) -> Result<Self, NameError> {
        check_id("token", id)?;
        Ok(Self(format!("{user}/tokens/{id}")))
    }

    /// The last segment.
    #[must_use]
    pub fn id(&self) -> &str {
        last_segment(&self.0)
    }

    /// The token's owner.
    #[must_use]
    pub fn user(&self) -> UserName {
        UserName(first_segments(&self.0, 2).to_owned())
    }
}

impl FromStr for TokenName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<Self, NameError> {
        let [user, id] = split(name, ["users", "tokens"]).ok_or_else(|| Self::shape_error(name))?;
        Self::new(&UserName::new(user)?, id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_belongs_to_a_user() {
        let token: TokenName = "users/ann@example.org/tokens/k3".parse().unwrap();
        assert_eq!((token.id(), token.user().id()), ("k3", "ann@example.org"));
        for wrong in ["users/", "users/-", "users/a b", "users/a/tokens"] {
            assert!(wrong.parse::<UserName>().is_err(), "{wrong}");
        }
        for wrong in ["users/a/tokens/", "users/a/tokens/b/c", "users/-/tokens/b"] {
            assert!(wrong.parse::<TokenName>().is_err(), "{wrong}");
        }
    }
}
