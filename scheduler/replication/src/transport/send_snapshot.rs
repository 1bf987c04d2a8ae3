//! Sends one snapshot to a peer, and resumes an interrupted transfer.
//!
//! Chunks are read from the store only as fast as the peer accepts them. A transfer continues as
//! long as it makes progress, however slowly. The peer must not be offered a newer snapshot in the
//! meantime, or it would start again each time.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use trainyard_grpc::peer_service_client::PeerServiceClient;
use trainyard_proto::v1::{SnapshotChunk, SnapshotHeader};

use super::dialer::{Dialer, describe};
use crate::membership::{Peer, member_of};
use crate::store::SnapshotSource;

/// Size of a snapshot's pieces on the wire.
const WIRE_CHUNK_BYTES: usize = 256 * 1024;
/// Pieces read ahead of the peer.
const CHUNKS_AHEAD: usize = 4;
/// Attempts that may fail one after another without getting further.
const FUTILE_ATTEMPTS: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// Timeout for asking the peer how much it has already received.
const ANSWER: Duration = Duration::from_secs(10);

/// Why an attempt ended.
struct TransferFailure {
    why: String,
    /// Another attempt may succeed.
    again: bool,
}

/// Sends a snapshot with its announcement. Returns when the peer has processed it, or when retries
/// stop making progress.
pub(super) async fn send(
    dialer: &Dialer,
    peer: &Peer,
    message: Bytes,
    source: SnapshotSource,
) -> Result<(), String> {
    let header = SnapshotHeader {
        cluster_id: dialer.cluster_id.clone(),
        from: dialer.own().0,
        to: peer.raft_id,
        message: message.to_vec(),
        total_bytes: source.total_bytes(),
        crc32: source.crc32(),
    };
    let mut pause = FIRST_PAUSE;
    let (mut furthest, mut futile) = (0, 0);
    loop {
        let (offset, sent) = attempt(dialer, peer, &header, source.clone()).await;
        let broken = match sent {
            Ok(()) => return Ok(()),
            Err(broken) => broken,
        };
        if offset > furthest {
            (furthest, futile, pause) = (offset, 0, FIRST_PAUSE);
        }
        futile += 1;
        if !broken.again || futile >= FUTILE_ATTEMPTS {
            return Err(broken.why);
        }
        tracing::info!(
            member = member_of(peer.raft_id),
            offset,
            why = broken.why,
            "a snapshot transfer was interrupted; resuming"
        );
        tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64())).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Sends over one connection. Also returns the offset at which it started.
async fn attempt(
    dialer: &Dialer,
    peer: &Peer,
    header: &SnapshotHeader,
    source: SnapshotSource,
) -> (u64, Result<(), TransferFailure>) {
    let channel = match (dialer.dial)(peer) {
        Ok(channel) => channel,
        Err(why) => return (0, Err(TransferFailure { why, again: false })),
    };
    let mut client = PeerServiceClient::new(channel);
    let asked = tokio::time::timeout(ANSWER, client.resume_snapshot(header.clone())).await;
    let offset = match asked {
        Ok(Ok(reply)) => reply.into_inner().offset,
        Ok(Err(status)) => return (0, Err(broken(&status))),
        Err(_) => {
            let why = format!("no response within {} s", ANSWER.as_secs());
            return (0, Err(TransferFailure { why, again: true }));
        }
    };
    let (chunks, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let announced = header.clone();
    let reader =
        tokio::task::spawn_blocking(move || read_chunks(announced, source, offset, &chunks));
    // A minute, and a second for each MiB: slower than any link worth having.
    let deadline =
        Duration::from_secs(60 + header.total_bytes.saturating_sub(offset) / (1024 * 1024));
    let call = client.install_snapshot(ReceiverStream::new(receiver));
    let called = match tokio::time::timeout(deadline, call).await {
        Ok(called) => called.map(drop).map_err(|status| broken(&status)),
        Err(_) => Err(TransferFailure {
            why: format!("not accepted within {} s", deadline.as_secs()),
            again: true,
        }),
    };
    let sent = match reader.await {
        Ok(Err(why)) => Err(TransferFailure { why, again: false }),
        Ok(Ok(())) | Err(_) => called,
    };
    (offset, sent)
}

/// A rejection by the peer is final. Any other error may come from the network, and is retried.
fn broken(status: &tonic::Status) -> TransferFailure {
    let again = !matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented
    );
    TransferFailure {
        why: describe(status),
        again,
    }
}

/// Reads a snapshot in chunks from `offset`, at the receiver's pace, until the receiver is dropped.
fn read_chunks(
    header: SnapshotHeader,
    mut source: SnapshotSource,
    from: u64,
    chunks: &mpsc::Sender<SnapshotChunk>,
) -> Result<(), String> {
    let mut header = Some(header);
    let mut offset = source.skip_to(from).map_err(|error| error.to_string())?;
    // The receiver may have got a part of a piece.
    let mut surplus = usize::try_from(from - offset).unwrap_or(usize::MAX);
    offset = from;
    loop {
        let mut data = BytesMut::with_capacity(WIRE_CHUNK_BYTES + 32 * 1024);
        let mut last = false;
        while data.len() < WIRE_CHUNK_BYTES && !last {
            match source.next_chunk().map_err(|error| error.to_string())? {
                Some(piece) => {
                    let cut = std::mem::take(&mut surplus).min(piece.len());
                    data.extend_from_slice(&piece[cut..]);
                }
                None => last = true,
            }
        }
        let length = data.len() as u64;
        let chunk = SnapshotChunk {
            header: header.take(),
            offset,
            crc32: crc32fast::hash(&data),
            data: data.freeze(),
        };
        offset += length;
        if chunks.blocking_send(chunk).is_err() || last {
            return Ok(());
        }
    }
}
