//! Trainyard's scheduler daemon: the edge around the pure centre (`trainyard-core`) and the replicated log
//! (`trainyard-replication`).
//!
//! ```text
//! request ──► front (role, leader) ──► services, sessions ──► context.propose ──► replicated log ──► machine.apply
//!                                             ▲                                                        │
//!                                             └──────────── changes (wake-ups) ◄───────────────────────┘
//!                                                               │
//!                                        loops of the leader ◄──┘   placement, leases, deadlines, deletions, retention, power
//! ```
//!
//! It decides nothing about jobs and nodes itself. It reads clocks and sockets, so that the centre does not have to, and
//! must never hold a decision that is not in the log, except the leases and sessions of the present term.

pub mod access;
pub mod agents;
pub mod authority;
pub mod backup;
pub mod calls;
pub mod certificates;
pub mod changes;
pub mod channels;
pub mod cli;
pub mod clocks;
pub mod config;
pub mod connections;
pub mod context;
pub mod early;
mod error;
pub mod events;
pub mod export;
pub mod front;
pub mod http;
pub mod init;
pub mod inside;
pub mod join;
pub mod leadership;
pub mod levels;
pub mod load;
pub mod logs;
pub mod loops;
pub mod machine;
pub mod meters;
pub mod methods;
pub mod others;
pub mod page;
pub mod portable;
pub mod power;
pub mod reload;
pub mod request;
pub mod run;
pub mod secrets;
pub mod services;
pub mod sessions;
pub mod site;
pub mod site_settings;
pub mod status;
pub mod streams;
pub mod traces;
pub mod warnings;
pub mod watch;
