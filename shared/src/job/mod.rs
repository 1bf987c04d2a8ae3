//! Pure rules about job specifications that clients, schedulers and agents all apply.

pub mod accessors;
pub mod bindings;
pub mod files;
pub mod gpu_links;
pub mod hardware;
pub mod image;
pub mod log_metrics;
pub mod mount_options;
pub mod oom_kills;
pub mod shell;
pub mod sweep;
pub mod toolkit;
pub mod variables;
