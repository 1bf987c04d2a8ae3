//! Who the user is and what they may do: sign-in, the session cookie and permissions.

pub(crate) mod expiry;
pub(crate) mod form;
pub(crate) mod link;
pub(crate) mod rights;
pub(crate) mod session;
pub(crate) mod single_sign_on;
pub(crate) mod visitor;

pub use form::SingleSignOn;
