//! A client of the gRPC storage service for one storage, acting as the signed-in user.

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::StatusExt as _;
use trainyard_http::User;
use trainyard_proto::v1::{
    FileInfo, StorageList, StorageRead, StorageRequest, StorageResponse, StorageStart,
    storage_request, storage_response::Kind, storage_start::Operation,
};

use super::request::MAX_BYTES;
use crate::download::Download;
use crate::error::ApiError;
use crate::grpc::retry::with_retries;

/// Most bytes in one message.
const PIECE: usize = 64 * 1024;
/// Most messages in flight.
const QUEUED: usize = 4;

#[derive(Clone)]
pub(super) struct Storage {
    user: User,
    /// The workspaces that bind the storage, each with the binding's name. The first that permits
    /// the request is used.
    bound: Vec<(String, String)>,
}

type To = mpsc::Sender<StorageRequest>;
type Answers = Streaming<StorageResponse>;

fn cut_off() -> Status {
    Status::unavailable("the connection to the node ended early")
}

impl Storage {
    pub(super) fn new(user: User, bound: Vec<(String, String)>) -> Self {
        Self { user, bound }
    }

    async fn call(&self, path: &str, operation: &Operation) -> Result<(To, Answers), Status> {
        let mut refused = Status::internal("no workspace was found; report this as a bug");
        for (workspace, storage) in &self.bound {
            let start = StorageStart {
                workspace: workspace.clone(),
                storage: storage.clone(),
                path: path.to_owned(),
                operation: Some(operation.clone()),
                ..StorageStart::default()
            };
            // A follower first refuses, and is then asked to respond from its own state.
            let mut tries = 0;
            let try_it = || {
                tries += 1;
                self.start(start.clone(), tries > 1)
            };
            match with_retries(try_it).await {
                Err(status) if status.code() == Code::PermissionDenied => refused = status,
                done => return done,
            }
        }
        Err(refused)
    }

    /// With `stale`, a scheduler may respond without the latest changes. One that does not know the
    /// workspace yet is asked again.
    async fn start(
        &self,
        start: StorageStart,
        stale: bool,
    ) -> Result<Response<(To, Answers)>, Status> {
        let reads = matches!(
            start.operation,
            Some(Operation::List(_) | Operation::Read(_))
        );
        let (to, requests) = mpsc::channel(QUEUED);
        let kind = Some(storage_request::Kind::Start(start));
        // The new channel has room.
        let _ = to.send(StorageRequest { kind }).await;
        let requests = if stale {
            trainyard_http::stale(ReceiverStream::new(requests))
        } else {
            Request::new(ReceiverStream::new(requests))
        };
        let mut service = self.user.calls().storage();
        let answers = if reads {
            service.read_storage(requests).await
        } else {
            service.change_storage(requests).await
        };
        match answers {
            Ok(answers) => Ok(answers.map(|answers| (to, answers))),
            // Only the scheduler's own NOT_FOUND names a resource. That for a missing file does
            // not.
            Err(status)
                if stale
                    && status.code() == Code::NotFound
                    && status.get_details_resource_info().is_some() =>
            {
                Err(Status::unavailable(status.message()))
            }
            Err(status) => Err(status),
        }
    }

    /// Lists a directory.
    pub(super) async fn list(&self, path: &str, recursive: bool) -> Result<Vec<FileInfo>, Status> {
        let operation = Operation::List(StorageList { recursive });
        let (_, mut answers) = self.call(path, &operation).await?;
        let mut files = Vec::new();
        loop {
            match answers.message().await?.ok_or_else(cut_off)?.kind {
                Some(Kind::Files(part)) => files.extend(part.files),
                Some(Kind::End(_)) => return Ok(files),
                _ => {}
            }
        }
    }

    /// A file or directory. The storage itself is a directory.
    pub(super) async fn entry(&self, path: &str) -> Result<FileInfo, Status> {
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        if name.is_empty() {
            return Ok(FileInfo {
                is_directory: true,
                ..FileInfo::default()
            });
        }
        let files = self.list(above, false).await?;
        let found = files.into_iter().find(|file| file.name == name);
        found.ok_or_else(|| Status::not_found(format!("{path} does not exist")))
    }

    /// Performs an operation that carries no data.
    pub(super) async fn change(&self, path: &str, operation: Operation) -> Result<(), Status> {
        let (_, mut answers) = self.call(path, &operation).await?;
        ended(&mut answers).await
    }

    /// Performs an operation with `length` bytes of data from the request's body.
    pub(super) async fn send(
        &self,
        path: &str,
        operation: Operation,
        length: u64,
        body: &mut Body,
    ) -> Result<(), ApiError> {
        if length > MAX_BYTES as u64 {
            let text =
                format!("a request can have at most {MAX_BYTES} bytes; send the file in parts");
            let status = StatusCode::PAYLOAD_TOO_LARGE;
            return Err(ApiError::new(status, "RequestBodyTooLarge", text));
        }
        let (to, mut answers) = self.call(path, &operation).await?;
        while !matches!(
            answers.message().await?.ok_or_else(cut_off)?.kind,
            Some(Kind::Begin(_))
        ) {}
        tokio::select! {
            poured = pour(body, length, &to) => poured?,
            ended = ended(&mut answers) => return Ok(ended?),
        }
        Ok(ended(&mut answers).await?)
    }

    /// Streams the bytes of a file from `start` to `end`.
    pub(super) async fn read(
        &self,
        path: &str,
        listed: FileInfo,
        start: u64,
        end: u64,
    ) -> Result<Body, Status> {
        let operation = Operation::Read(StorageRead { offset: start });
        let (_, answers) = self.call(path, &operation).await?;
        let pieces = answers.map(|answer| {
            answer.map(|answer| match answer.kind {
                Some(Kind::Data(data)) => (data, None),
                Some(Kind::End(last)) => (Bytes::new(), last.check),
                _ => (Bytes::new(), None),
            })
        });
        let (storage, path) = (self.clone(), path.to_owned());
        let current = async move { storage.entry(&path).await.ok() };
        let download = Download {
            awaits_check: end == listed.size_bytes,
            listed,
            start,
            end,
        };
        download.body(pieces, current).await
    }
}

/// Waits until the operation has finished.
async fn ended(answers: &mut Answers) -> Result<(), Status> {
    while !matches!(
        answers.message().await?.ok_or_else(cut_off)?.kind,
        Some(Kind::End(_))
    ) {}
    Ok(())
}

/// Forwards a body, which must have its announced length.
async fn pour(body: &mut Body, length: u64, to: &To) -> Result<(), ApiError> {
    let wrong = || {
        let text = format!("the request body does not have the declared length of {length} bytes");
        ApiError::bad("InvalidHeaderValue", text)
    };
    // If the receiver is gone, the response says why.
    let send = async |piece: Vec<u8>| {
        let kind = Some(storage_request::Kind::Data(piece.into()));
        if to.send(StorageRequest { kind }).await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let mut left = length;
    // Combine small frames, because each message takes several hops.
    let mut piece = Vec::with_capacity(PIECE);
    while let Some(frame) = body.frame().await {
        let mut data = frame.map_err(|_| wrong())?.into_data().unwrap_or_default();
        left = left.checked_sub(data.len() as u64).ok_or_else(wrong)?;
        while !data.is_empty() {
            piece.extend(data.split_to(data.len().min(PIECE - piece.len())));
            if piece.len() == PIECE {
                send(std::mem::replace(&mut piece, Vec::with_capacity(PIECE))).await;
            }
        }
    }
    if !piece.is_empty() {
        send(piece).await;
    }
    if left > 0 { Err(wrong()) } else { Ok(()) }
}
