//! The simulator: a whole cluster in one process and one thread, from one seed.
//!
//! ```text
//! seed ──► conditions ──► faults ─┐
//!                                 ▼
//!            events in order of true time (env) ──► members (member, peers, duties): replication, core
//!                                 ▲                 hosts (host, tasks, session): the agent's decisions
//!                                 └──── messages ── clients
//!                                                        │
//!                                                   witness: what must never be
//! ```
//!
//! The code that decides is the production code: `Engine`, `State`, `placement`, the session table,
//! `Machine`, `reconcile`, `Lease`. Simulated are clocks, disks, the network, processes and tasks.
//! There is no thread, no runtime, no wall clock and no source of chance but the seed, so that a
//! history can be repeated exactly.
//!
//! Each seed selects some of these faults:
//!
//! | Component | Faults |
//! |---|---|
//! | Network | Lost, delayed, duplicated and reordered messages; links cut in one or both directions |
//! | Schedulers | Kills and power cuts between write, sync, send and response, or after a vote; pauses; failed leadership transfers; all down at once, with long leases for up to 150 s |
//! | Disks | Lost or torn log ends; full disks, errors and flipped bits; writes that hang for up to a minute |
//! | Membership (a third of seeds) | Schedulers added, removed, replaced, abandoned while joining, or rejoining with a new disk |
//! | Hosts | Killed or paused agents; power cuts and orderly shutdowns; full or copied disks; GPUs that need a reset |
//! | Jobs | Hung storage, hung jobs and silent healthy ones; steps that lose their shim or lease |
//! | Witnesses (two fifths) | One host isolated for up to two minutes while the others keep losing the leader; the setting toggled |
//! | Administration | Drains, deleted nodes, site pauses; fence commands that fail or return after the reboot |
//! | Clocks | Drift of up to 5%; jumps of up to two hours |

// Messages are events here, which live for a moment: a box for each would cost more than it saves.
#![allow(clippy::large_enum_variant)]

pub mod conditions;
pub mod seeds;
pub mod situations;
pub mod world;

mod call;
mod care;
mod client;
mod clock;
mod duties;
mod env;
mod event;
mod group;
mod health;
mod host;
mod job_checks;
mod jobs;
mod lease_witnesses;
mod member;
mod membership;
mod peers;
mod place;
mod questions;
mod repairs;
mod session;
mod set_checks;
mod sets;
mod setup;
mod stalls;
mod step_checks;
mod steps;
mod streams;
mod tasks;
mod timing;
mod trials;
mod witness;
mod work;
