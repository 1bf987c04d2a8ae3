//! The services for clients, one file each.
//!
//! A service checks names and fields, asks the log or the state, and shapes the answer. Decisions belong to `core`; a
//! service must never decide anything about a job or a node itself.

mod access;
pub mod backup;
mod certificates;
mod clusters;
pub mod create_and_start;
mod experiments;
mod fields;
mod file_servers;
pub mod inside;
mod job_changes;
mod jobs;
pub mod logs;
mod members;
mod node_classes;
mod node_metrics;
mod nodes;
mod reply;
mod resource;
mod update_mask;
mod usage;
pub mod watch;
mod workspaces;

pub use access::Accesses;
pub use certificates::Certificates;
pub use clusters::Clusters;
pub use experiments::Experiments;
pub use file_servers::FileServers;
pub use jobs::Jobs;
pub use members::Members;
pub use nodes::Nodes;
pub use usage::Usages;
pub use workspaces::Workspaces;
