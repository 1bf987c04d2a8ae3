//! Access control: checks of tokens, certificates and roles, and the audit trail.

pub(crate) mod audit;
pub(crate) mod bindings;
mod buckets;
pub(crate) mod certificates;
pub(crate) mod credentials;
pub(crate) mod groups;
pub(crate) mod guests;
pub(crate) mod login;
pub(crate) mod roles;
pub(crate) mod users;
pub(crate) mod vouching;

pub use audit::{OK, escape_record, reason};
pub use credentials::{AccessRefusal, Credential, Lapsed, Present};
pub use roles::{Denied, Need, Rights, name_of};
pub use users::TokenRefusal;
pub use vouching::{Report, TICKET_LIFETIME_S, VouchRefusal};
