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

pub mod admin;
pub mod auth;
pub mod cli;
pub mod config;
pub mod context;
pub mod daemon;
pub mod http;
pub mod leader;
pub mod monitoring;
pub mod pki;
pub mod replica;
pub mod rpc;
pub mod services;
