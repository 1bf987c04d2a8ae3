//! Serves `ReadNodeFiles`: passes on what a helper process lists or reads in an output directory.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{FileBatch, ReadNodeFilesRequest, StorageResponse};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::frame;

use super::{CHUNKS_QUEUED, Files, Wanted, below, key, no_directory, status};
use crate::files::job::FileStream;

pub(crate) type Batches = ReceiverStream<Result<FileBatch, Status>>;

impl Files {
    pub(crate) async fn read_tree(&self, asked: ReadNodeFilesRequest) -> Result<Batches, Status> {
        let (place, read) = (
            asked.place.unwrap_or_default(),
            asked.read.unwrap_or_default(),
        );
        let (key, id) = (key(place.uid, place.attempt), place.output_directory_id);
        let wanted = Wanted {
            id: &id,
            include_private: place.include_private,
        };
        let path = below(&place.directory)?;
        let permit = self.helpers.take(&key.to_string())?;
        let opened = async {
            let (files, _) = self.files(&key, &id, place.shared.as_ref()).await?;
            let files = files.borrow().clone();
            let root = wanted.root(&files)?;
            let credentials = files.credentials.ok_or_else(|| no_directory(&id))?;
            let reading = self.share.read_tree(&credentials, &root, &path, read);
            let mut stream = reading.await.map_err(status)?;
            // A missing path fails the call, so that the scheduler asks another node.
            Ok((next(&mut stream, self.share.deadline).await?, stream))
        };
        let (first, mut stream) = opened
            .await
            .map_err(|error| self.explain(&key, &id, error))?;
        let (sender, receiver) = mpsc::channel(CHUNKS_QUEUED);
        let deadline = self.share.deadline;
        spawn::spawn(async move {
            let _permit = permit;
            let mut message = Ok(first);
            while let Some(response) = message.transpose() {
                let is_last = response.is_err();
                if sender.send(response).await.is_err() || is_last {
                    return;
                }
                message = next(&mut stream, deadline).await;
            }
        });
        Ok(ReceiverStream::new(receiver))
    }
}

/// `None` after the last batch.
async fn next(stream: &mut FileStream, deadline: Duration) -> Result<Option<FileBatch>, Status> {
    let received = frame::receive::<StorageResponse>(&mut stream.output);
    let Ok(received) = tokio::time::timeout(deadline, received).await else {
        let seconds = deadline.as_secs();
        let text = format!("no response within {seconds} s; the storage is hung");
        return Err(Status::unavailable(text));
    };
    match received.ok().and_then(|response| response.kind) {
        Some(Kind::Batch(batch)) => Ok(Some(batch)),
        Some(Kind::End(_)) => Ok(None),
        Some(Kind::Failure(failure)) => Err(match Code::from(failure.code) {
            Code::NotFound => Status::not_found(failure.message),
            _ => Status::failed_precondition(failure.message),
        }),
        _ => Err(Status::unavailable(
            "the helper process exited early; try again",
        )),
    }
}
