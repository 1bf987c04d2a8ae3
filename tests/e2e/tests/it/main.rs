//! End-to-end scenarios: real binaries on real hosts, each test with a network and a cluster of its
//! own.
//!
//! One program, so that it is linked once.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a scenario stops at the first surprise"
)]

mod admin_page;
mod authority;
mod backup;
mod bad_input;
mod bad_start;
mod batchai;
mod callers;
mod clients;
mod clocks;
mod conformance;
mod container_hosts;
mod containers;
mod dashboard;
mod dashboard_changes;
mod dashboard_tasks;
mod dashboard_users;
mod detached;
mod documented;
mod durability;
mod edit_loop;
mod elastic_logs;
mod everyday;
mod failover;
mod fault_matrix;
mod file_server;
mod files;
mod first_start;
mod fleet;
mod flood;
mod frameworks;
mod fresh_hosts;
mod full_disk;
mod goodput;
mod gpu_filter;
mod gpu_health;
mod gpu_kinds;
mod gpus;
mod hardware;
mod health;
mod hosts;
mod idle_gpus;
mod inside;
mod isolation;
mod job_changes;
mod job_files;
mod jobs;
mod journal;
mod leases;
mod legacy_frameworks;
mod log_copies;
mod login;
mod login_nodes;
mod membership;
mod node_setup;
mod node_test;
mod nodes;
mod notifications;
mod numa;
mod office;
mod packages;
mod real_sizes;
mod recipes;
mod recovery;
mod release;
mod remote_commands;
mod remote_storage;
mod results;
mod robustness;
mod run_command;
mod secrets;
mod sets;
mod sign_in;
mod site_file;
mod slurm;
mod ssh;
mod stalls;
mod storage;
mod traces;
mod training;
mod trials;
mod units;
mod upgrade;
mod witnesses;
