//! TLS identities: the installation's certificate authority (CA), and the certificates that
//! identify each program.
//!
//! Trainyard's connections use mutual TLS under one CA. A certificate has one role: member (a
//! scheduler), node (an agent) or client (the CLI). The role is in a URI
//! (`trainyard://CLUSTER-ID/member/1`), which servers read with [`peer_role`]. Members and nodes
//! also have it in a DNS name (`member.trainyard`), which lets a client verify that it reached a
//! scheduler and not an agent, whatever the address.
//!
//! This module must never print, log or return a private key. It writes a key only to that key's
//! own file, which only the owner can read.

mod authority;
pub(crate) mod bundle;
mod error;
mod files;
mod gate;
mod identity;
mod introduction;
mod invitation;
mod latch;
mod latched;
mod live;
mod pending;
mod refusal;
mod role;
mod site;
mod token;

pub use authority::{Authority, KEY_FILE as AUTHORITY_KEY_FILE, Signed};
pub use bundle::{Trusted, provider, trusted};
pub use error::TlsError;
pub use files::{read_key, write_key};
pub use gate::{Gate, Guarded, Rules};
pub use identity::Identity;
pub use introduction::{introduce, introduce_by_fingerprint};
pub use invitation::{Invitation, NoInvitation};
pub use latch::Latch;
pub use latched::{Describe, Guard, Latched};
pub use live::{Connector, Live, MAX_ANONYMOUS_CONNECTIONS, carries_log};
pub use pending::PendingKey;
pub use refusal::{explain, explain_time};
pub use role::{Certified, Role, Server, peer_role};
pub use site::Site;
pub use token::{JoinToken, NoJoinToken, fingerprint};
