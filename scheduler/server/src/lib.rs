//! Trainyard's scheduler daemon: the I/O around the pure core (`trainyard-core`) and the replicated log (`trainyard-replication`).
//!
//! ```text
//! request ──► rpc::router, auth ──► services, leader::sessions ──► Context::propose ──► replicated log ──► replica::state_machine
//!                                             ▲                                                                     │
//!                                             └──────────────── replica::changes (wake-ups) ◄───────────────────────┘
//!                                                                       │
//!                                                    leader::loops ◄────┘
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`cli`] | the command line |
//! | [`admin`] | the commands that set up, back up and restore an installation |
//! | [`daemon`] | startup, reload and shutdown |
//! | [`config`] | `scheduler.toml` |
//! | [`rpc`] | the path of a gRPC request: connections, routing, limits and error statuses |
//! | [`auth`] | API tokens, roles and the audit trail |
//! | [`login`] | the OpenID Connect provider, and the rate limit of sign-ins |
//! | [`services`] | the gRPC services for clients |
//! | [`http`] | the HTTP port: dashboard, metrics and the Batch AI REST API |
//! | [`leader`] | work that only the leader does: agent sessions and background loops |
//! | [`node_test`] | the acceptance test of nodes |
//! | [`replica`] | this scheduler's copy of the state, and its view of the other schedulers |
//! | [`pki`] | the certificate authority, certificates and the encryption of secrets |
//! | [`monitoring`] | metrics, traces and warnings |
//! | [`notifications`] | the delivery of notifications by webhook and email |
//! | [`outgoing`] | the HTTP client for servers outside the installation |
//! | [`context`] | the handle through which all of these reach the log and the state |
//!
//! In the code, a *member* is one scheduler. This crate makes no decisions about jobs and nodes. It reads clocks and sockets so that the
//! core does not have to, and must never hold a decision that is not in the log, except the leases and sessions of the current term.

pub mod admin;
pub mod auth;
pub mod cli;
pub mod config;
pub mod context;
pub mod daemon;
pub mod http;
pub mod leader;
pub mod login;
pub mod monitoring;
pub mod node_test;
pub mod notifications;
pub mod outgoing;
pub mod pki;
pub mod replica;
pub mod rpc;
pub mod services;
