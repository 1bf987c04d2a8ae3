//! Commands about users, roles, API tokens, join tokens and certificates.

pub(crate) mod authorities;
pub(crate) mod certificates;
pub(crate) mod revocation;
pub(crate) mod roles;
pub(crate) mod users;
