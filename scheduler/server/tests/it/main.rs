//! The scheduler daemon, tested over its API: groups of real schedulers in this process, with
//! sockets, TLS and disks.
//!
//! One program, so that it is linked once.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod access;
mod audit;
mod authority;
mod backup;
mod borders;
mod common;
mod consent;
mod credentials;
mod encrypted_variables;
mod files;
mod formats;
mod group;
mod hidden_names;
mod http;
mod idle_gpus;
mod joining;
mod levels;
mod lists;
mod login;
mod loops;
mod members;
mod monitoring;
mod nodes;
mod power;
mod quotas;
mod registry_logins;
mod repeats;
mod rest;
mod roles;
mod services;
mod sessions;
mod single;
mod site_settings;
mod slurm;
mod streams;
mod summaries;
mod usage_history;
mod vouching;
mod watch;
