//! What a scheduler reports about itself and its jobs: metrics, traces and warnings. [`crate::http`] serves the `/metrics` page.

pub mod grpc_metrics;
pub mod meters;
pub mod traces;
pub mod warnings;
