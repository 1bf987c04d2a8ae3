//! `BackupService`: captures this scheduler's state and streams it as a backup file.
//!
//! Capturing is cheap. Encoding runs on a separate thread, for one backup at a time, at the pace of
//! the reader.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trainyard_core::State;
use trainyard_core::access::Need;
use trainyard_grpc::backup_service_server::BackupService;
use trainyard_proto::v1::{Backup, BackupChunk, Role, StreamBackupRequest};

use crate::auth::open_streams;
use crate::backup::{capture, file};
use crate::context::Context;
use crate::peers;
use crate::replica::feature_level;
use crate::secrets::KEY_FILE;

const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks ahead of the reader.
const CHUNKS_AHEAD: usize = 4;
/// How long this member may take to catch up with the leader.
const CATCH_UP: Duration = Duration::from_secs(10);

/// Implements `BackupService`.
#[derive(Debug, Clone)]
pub struct Backups {
    context: Arc<Context>,
    /// Each backup holds a whole state in memory.
    turn: Arc<Semaphore>,
}

impl Backups {
    /// The service of this member.
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            turn: Arc::new(Semaphore::new(1)),
        }
    }
}

#[tonic::async_trait]
impl BackupService for Backups {
    type StreamBackupStream = ReceiverStream<Result<BackupChunk, Status>>;

    async fn stream_backup(
        &self,
        request: Request<StreamBackupRequest>,
    ) -> Result<Response<Self::StreamBackupStream>, Status> {
        let turn = Arc::clone(&self.turn).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(
                "this scheduler is writing another backup; wait until it finishes, or use another scheduler with --server",
            )
        })?;
        if !request.into_inner().stale {
            let caught_up = tokio::time::timeout(CATCH_UP, peers::catch_up(&self.context));
            caught_up.await.map_err(|_| {
                Status::deadline_exceeded(
                    "this scheduler is far behind the leader; use another scheduler with --server",
                )
            })??;
        }
        // The router may have checked outdated roles, before this scheduler caught up.
        open_streams::require(&self.context, Need::Role(Role::Administrator), "")?;
        let state = self.context.state().capture();
        let backup = Backup {
            cluster_id: self.context.cluster_id.clone(),
            revision: state.index(),
            time: Some(self.context.clock.now()),
            release: feature_level::VERSION.to_owned(),
            ..Backup::default()
        };
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let context = Arc::clone(&self.context);
        tokio::task::spawn_blocking(move || {
            let time = backup.time.unwrap_or_default();
            if send(&context, &state, backup, &sender, turn) {
                context.meters.backed_up(&time);
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// Encodes and sends; a reader that hangs up ends it. Tells whether all was sent.
fn send(
    context: &Context,
    state: &State,
    mut backup: Backup,
    chunks: &mpsc::Sender<Result<BackupChunk, Status>>,
    _turn: OwnedSemaphorePermit,
) -> bool {
    let (header, bytes) = capture::encode(context, state, backup.time);
    if !header.sealed_site.is_empty() {
        let key = context.config.tls_dir.join(KEY_FILE);
        let key = std::path::absolute(&key).unwrap_or(key);
        backup.key_file = key.display().to_string();
    }
    let head = file::head(header, &bytes);
    backup.total_bytes = (head.len() + bytes.len()) as u64;
    let mut backup = Some(backup);
    let mut crc = crc32fast::Hasher::new();
    for data in std::iter::once(head.as_slice()).chain(bytes.chunks(CHUNK_BYTES)) {
        crc.update(data);
        let chunk = BackupChunk {
            backup: backup.take(),
            data: data.to_vec(),
            crc32: crc.clone().finalize(),
        };
        if chunks.blocking_send(Ok(chunk)).is_err() {
            return false;
        }
    }
    true
}
