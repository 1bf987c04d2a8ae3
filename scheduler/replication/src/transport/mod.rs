//! The transport of messages to peers: a small trait and its gRPC implementation.
//!
//! A transport may lose, delay and repeat messages, but must not invent or modify them. It never blocks the replication thread: messages
//! that do not fit into its bounded queues are dropped and reported.

mod dialer;
mod grpc;
pub(crate) mod peer_directory;
mod receive_snapshot;
mod send_snapshot;
mod server;

use std::sync::Weak;

use bytes::Bytes;

pub use dialer::Dial;
pub use grpc::GrpcTransport;
pub use server::{CallerMember, PeerServer};

use crate::driver::inbox::ReportSink;
use crate::membership::Peer;
use crate::store::SnapshotSource;

/// How messages reach peers.
pub trait Transport: Send + 'static {
    /// Called once, before anything else.
    fn start(&mut self, reports: Reports);

    /// Says who this member is (raft id and address) and which peers it has: before anything is sent, and whenever they have
    /// changed. What goes to a peer that stays must not be disturbed.
    fn connect(&mut self, own: u64, address: &str, peers: &[Peer]);

    /// Sends messages to a peer, by its raft id, in order. Must not block; messages that cannot be sent are dropped, and the peer
    /// reported with [`Reports::unreachable`].
    fn send(&self, to: u64, messages: Vec<Bytes>);

    /// Sends a snapshot with its announcement. Must not block; its end must be reported with [`Reports::snapshot`], else
    /// that member gets nothing any more.
    fn send_snapshot(&self, to: u64, message: Bytes, source: SnapshotSource);
}

/// Where a transport reports to. It does not keep the member alive.
#[derive(Clone)]
pub struct Reports(pub(crate) Weak<dyn ReportSink>);

impl Reports {
    /// Messages to this member were lost.
    pub fn unreachable(&self, member: u64) {
        if let Some(sink) = self.0.upgrade() {
            sink.unreachable(member);
        }
    }

    /// The process of this member has ended: it had a connection, and now its host refuses one. Must not be said of a member
    /// that is merely silent.
    pub fn gone(&self, member: u64) {
        if let Some(sink) = self.0.upgrade() {
            sink.gone(member);
        }
    }

    /// A snapshot to this member has arrived, or has not.
    pub fn snapshot(&self, member: u64, arrived: bool) {
        if let Some(sink) = self.0.upgrade() {
            sink.snapshot(member, arrived);
        }
    }
}

impl Reports {
    /// A peer says that this member was removed from the group.
    pub fn removed(&self) {
        if let Some(sink) = self.0.upgrade() {
            sink.removed();
        }
    }
}

impl std::fmt::Debug for Reports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reports").finish_non_exhaustive()
    }
}
