//! Commands about users, roles, API tokens, join tokens and certificates.

pub(crate) mod authorities;
pub(crate) mod certificates;
mod groups;
pub(crate) mod login;
pub(crate) mod revocation;
pub(crate) mod roles;
mod sessions;
mod user_suspension;
pub(crate) mod users;
