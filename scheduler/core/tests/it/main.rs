//! The scheduler's decisions, tested from outside: scenarios in a small world, and histories of random commands.
//!
//! One program, so that it is linked once. [`lists`] counts what is allocated, in every test's own thread.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod access;
mod alike;
mod arrays;
mod attempts;
mod borders;
mod bulk_changes;
mod census;
mod certificates;
mod chaos;
mod clusters;
mod deletion;
mod dependencies;
mod elastic;
mod events;
mod fence;
mod file_servers;
mod formats;
mod goodput;
mod groups;
mod guarantees;
mod hardware;
mod health;
mod histories;
mod idle_gpus;
mod incremental;
mod job_changes;
mod lease;
mod limits;
mod lists;
mod login;
mod node_tests;
mod nodes;
mod notifications;
mod placement;
mod policy;
mod power;
mod problems;
mod properties;
mod quarantine;
mod queues;
mod quotas;
mod reboots;
mod recovery;
mod reservations;
mod resources;
mod retention;
mod retries;
mod revocation;
mod scale;
mod scenarios;
mod search;
mod secrets;
mod sharing;
mod shutdown;
mod site_settings;
mod stalls;
mod summaries;
mod teams;
mod time_limits;
mod usage;
mod usage_history;
mod world;
