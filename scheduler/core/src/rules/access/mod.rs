//! Access control: checks of tokens, certificates and roles, and the audit trail.

pub(crate) mod audit;
pub(crate) mod bindings;
pub(crate) mod certificates;
pub(crate) mod guests;
pub(crate) mod roles;
pub(crate) mod users;

pub use audit::{OK, escape_record, reason};
pub use roles::{Denied, Need, Rights, name_of};
pub use users::TokenRefusal;
