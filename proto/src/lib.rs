//! The messages of Trainyard's protocol. `trainyard-grpc` has its clients and servers, and
//! `trainyard-store` has the records that the schedulers store.
//!
//! This crate holds only generated code. It must never contain behaviour, so that readers of the
//! protocol in any language see the same thing.

/// Resources, client services, the agent session and the peer protocol.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/trainyard.v1.rs"));
}

/// The encoded `FileDescriptorSet` of everything above, with imports and without comments: for
/// reading and printing messages by field name.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
