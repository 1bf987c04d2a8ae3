//! Sends the bytes of a file to one reader, and passes on those that a helper process reads.

use prost::bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tonic::Status;
use trainyard_proto::v1::FileChunk;
use trainyard_runtime::rpc::frame;

use super::zeros::{HeldZeros, ZEROS, Zeros};
use crate::files::job::FileStream;
use crate::observed::AttemptFiles;
use crate::permits::Permit;

/// Maximum size of a chunk.
pub const CHUNK_MAX: usize = 64 * 1024;

/// The stream to one reader.
pub(super) struct ResponseSender {
    pub(super) sender: mpsc::Sender<Result<FileChunk, Status>>,
    pub(super) offset: u64,
    pub(super) after_gap: bool,
    pub(super) _permit: Permit,
}

impl ResponseSender {
    /// Continues at this offset, after output that was left out.
    pub(super) fn skip_to(&mut self, offset: u64) {
        self.after_gap |= offset > self.offset;
        self.offset = offset;
    }

    /// Says that the stream starts at the requested lines, if any were. Must be the first message.
    pub(super) fn announce_tail(&self, is_tail: bool) {
        if is_tail {
            let _ = self.sender.try_send(Ok(FileChunk {
                offset: self.offset,
                is_tail,
                ..FileChunk::default()
            }));
        }
    }

    /// Sends bytes, in chunks; waits for a slow reader. `false`: the reader is gone.
    pub(super) async fn send(&mut self, mut bytes: Bytes) -> bool {
        while !bytes.is_empty() {
            let data = bytes.split_to(bytes.len().min(CHUNK_MAX));
            let chunk = FileChunk {
                offset: self.offset,
                data,
                after_gap: std::mem::take(&mut self.after_gap),
                ..FileChunk::default()
            };
            self.offset += chunk.data.len() as u64;
            if self.sender.send(Ok(chunk)).await.is_err() {
                return false;
            }
        }
        true
    }

    /// `false`: the reader is gone.
    pub(super) async fn send_zeros(&mut self, zeros: Zeros) -> bool {
        match zeros {
            Zeros::Gap(count) => self.skip_to(self.offset + count),
            Zeros::Data(mut count) => {
                while count > 0 {
                    let block =
                        usize::try_from(count).map_or(ZEROS.len(), |it| it.min(ZEROS.len()));
                    count -= block as u64;
                    if !self.send(Bytes::from_static(&ZEROS[..block])).await {
                        return false;
                    }
                }
            }
        }
        true
    }

    pub(super) async fn fail(&self, status: Status) {
        // A reader that is gone needs no reason.
        let _ = self.sender.send(Err(status)).await;
    }
}

/// Passes on what a helper sends.
pub(super) async fn relay(
    mut sending: FileStream,
    mut files: tokio::sync::watch::Receiver<AttemptFiles>,
    name: String,
    _helper: Permit,
    mut out: ResponseSender,
) {
    let mut told = false;
    let mut zeros = HeldZeros::default();
    loop {
        if !told && (!files.borrow_and_update().alive || files.has_changed().is_err()) {
            sending.writer_ended();
            told = true;
        }
        let mut block = BytesMut::with_capacity(CHUNK_MAX);
        let read = tokio::select! {
            read = sending.output.read_buf(&mut block) => read,
            // Also when the attempt is removed.
            _ = files.changed(), if !told => continue,
            () = out.sender.closed() => return,
        };
        match read {
            Ok(length) => {
                let (before, bytes) = zeros.pass(block.freeze());
                if !(out.send_zeros(before).await && out.send(bytes).await) || length == 0 {
                    return;
                }
            }
            Err(error) => {
                let status = Status::unavailable(format!("reading {name}: {error}"));
                return out.fail(status).await;
            }
        }
    }
}

/// Passes on the frames of a verified read.
pub(super) async fn relay_verified(
    mut sending: FileStream,
    name: String,
    _helper: Permit,
    mut out: ResponseSender,
) {
    let mut zeros = HeldZeros::default();
    loop {
        let received = tokio::select! {
            received = frame::receive::<FileChunk>(&mut sending.output) => received,
            () = out.sender.closed() => return,
        };
        let Ok(FileChunk { data, check, .. }) = received else {
            let text = format!("{name} could not be read to its end");
            return out.fail(Status::unavailable(text)).await;
        };
        let (before, bytes) = zeros.pass(data);
        if !(out.send_zeros(before).await && out.send(bytes).await) {
            return;
        }
        if check.is_some() {
            let last = FileChunk {
                offset: out.offset,
                check,
                ..FileChunk::default()
            };
            let _ = out.sender.send(Ok(last)).await;
            return;
        }
    }
}
