//! Pure rules about job specifications that clients, schedulers and agents all apply.

pub mod accessors;
pub mod array_indexes;
pub mod bindings;
pub mod curve;
pub mod curve_file;
pub mod default_cluster;
pub mod file_pattern;
pub mod files;
pub mod gpu_links;
pub mod gpu_sharing;
pub mod hardware;
pub mod idle_gpus;
pub mod image;
pub mod log_metrics;
pub mod mount_options;
pub mod notifications;
pub mod oom_kills;
pub mod secret_values;
pub mod shell;
pub mod slurm_tasks;
pub mod stall;
pub mod sweep;
pub mod toolkit;
pub mod variables;
