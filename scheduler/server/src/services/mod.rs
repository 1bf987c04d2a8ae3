//! The gRPC services for clients, one module each. `fields`, `reply`, `resource` and `update_mask`
//! hold the code that they share.
//!
//! A service validates names and fields, proposes a command or reads the state, and builds the
//! response. A service must never make a decision about a job or a node; decisions belong to
//! `trainyard-core`.

mod access;
pub mod backup;
mod certificates;
mod clusters;
mod continuation;
pub mod create_and_start;
mod dependents;
mod experiments;
mod fields;
mod file_servers;
mod groups;
pub mod inside;
mod job_changes;
mod job_search;
mod job_secrets;
mod job_summaries;
mod jobs;
mod login;
mod members;
mod new_job;
mod new_set;
mod node_metrics;
mod node_tests;
mod nodes;
mod notifications;
mod preview;
mod reboots;
mod reply;
mod resource;
mod retries;
mod slurm_site;
mod summaries;
mod update_mask;
mod usage;
pub(crate) mod usage_history;
mod vouching;
pub mod watch;
mod workspaces;

pub use access::Accesses;
pub use certificates::Certificates;
pub use clusters::Clusters;
pub use experiments::Experiments;
pub use file_servers::FileServers;
pub use groups::Groups;
pub use job_search::recent_searches;
pub use jobs::Jobs;
pub use login::Logins;
pub use members::Members;
pub use nodes::Nodes;
pub use notifications::Subscriptions;
pub use slurm_site::SlurmSite;
pub use summaries::Summaries;
pub use usage::Usages;
pub use vouching::Vouching;
pub use workspaces::Workspaces;
