//! The gRPC clients and servers of Trainyard's protocol, such as `job_service_client`.

mod unary;

#[allow(missing_docs, clippy::all, unreachable_pub)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/trainyard.v1.rs"));
}

pub use generated::*;

/// The encoded `FileDescriptorSet` of the protocol with its comments, for gRPC reflection.
pub const COMMENTED_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/commented.bin"));
