//! Who the user is and what they may do: sign-in, the session cookie and permissions.

pub(crate) mod rights;
pub(crate) mod session;
pub(crate) mod visitor;
