//! TODO

pub mod grpc_metrics;
pub mod meters;
pub mod traces;
pub mod warnings;
