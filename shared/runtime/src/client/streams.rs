//! Streams that resume where they were interrupted.
//!
//! Each stream has a task with a small read-ahead buffer. A slow reader therefore slows down the
//! scheduler's sending, and dropping the reader ends the task.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::Status;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{Job, StreamLogsRequest, StreamLogsResponse, WatchJobRequest};

use super::Client;
use super::connect::{Connection, MAX_MESSAGE_BYTES};
use super::failure::Failure;
use super::retry::{Next, Retry};
use crate::daemon::spawn;
use trainyard_shared::job::accessors::has_ended;

/// Messages read ahead of the reader. Log messages hold at most 64 KiB.
const READ_AHEAD: usize = 16;
/// A stream that has lasted this long was working, even if it carried no message.
const ESTABLISHED: Duration = Duration::from_secs(30);

/// A stream that resumes after lost connections. It ends after the last message, or with one error.
#[derive(Debug)]
pub struct Resumed<T> {
    messages: mpsc::Receiver<Result<T, Status>>,
}

impl<T> Resumed<T> {
    /// The next message; none at the end.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        self.messages.recv().await.transpose()
    }
}

impl<T> Stream for Resumed<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.messages.poll_recv(context)
    }
}

/// The state that a stream needs to resume.
pub(super) trait Source: Send + 'static {
    type Message: Send + 'static;

    /// Whether the stream waits for changes, as opposed to reading what exists.
    fn follows(&self) -> bool;

    /// Reads from one connection until it ends.
    fn pass(
        &mut self,
        connection: &Connection,
        retry: &mut Retry,
        sender: &mpsc::Sender<Result<Self::Message, Status>>,
    ) -> impl Future<Output = Result<(), Status>> + Send;
}

/// Spawns the task that reads the stream.
pub(super) fn start<S: Source>(client: Client, mut source: S) -> Resumed<S::Message> {
    let (sender, messages) = mpsc::channel(READ_AHEAD);
    spawn::spawn(async move {
        tokio::select! {
            () = drive(&client, &mut source, &sender) => {}
            // The reader has left: dropping the call tells the scheduler.
            () = sender.closed() => {}
        }
    });
    Resumed { messages }
}

async fn drive<S: Source>(
    client: &Client,
    source: &mut S,
    sender: &mpsc::Sender<Result<S::Message, Status>>,
) {
    let servers = &client.inner.servers;
    let mut retry = Retry::new(servers, client.inner.timeout, None);
    if source.follows() {
        retry.follow(client.inner.outage.clone());
    }
    loop {
        let started = Instant::now();
        let failure = match servers.get(None).await {
            Ok(connection) => match source.pass(&connection, &mut retry, sender).await {
                // The stream is complete, or the reader was dropped.
                Ok(()) => return,
                Err(status) => {
                    let failure = Failure::of_call(&connection.address, status);
                    servers.report(&connection, &failure).await;
                    failure
                }
            },
            Err(failure) => failure,
        };
        if source.follows() && started.elapsed() >= ESTABLISHED && !failure.is_of_node() {
            retry.restart();
        }
        match retry.next(failure) {
            Next::Wait(pause) => tokio::time::sleep(pause).await,
            Next::GiveUp(status) => {
                // Fails only if the reader was dropped.
                let _ = sender.send(Err(status)).await;
                return;
            }
        }
    }
}

/// See [`Client::stream_logs`].
pub(super) fn logs(client: Client, request: StreamLogsRequest) -> Resumed<StreamLogsResponse> {
    start(client, Logs { request })
}

struct Logs {
    /// The next request. Its offset advances, and the first response fixes its file and attempt.
    request: StreamLogsRequest,
}

impl Source for Logs {
    type Message = StreamLogsResponse;

    fn follows(&self) -> bool {
        self.request.follow
    }

    async fn pass(
        &mut self,
        connection: &Connection,
        retry: &mut Retry,
        sender: &mpsc::Sender<Result<StreamLogsResponse, Status>>,
    ) -> Result<(), Status> {
        let mut chunks = JobServiceClient::new(connection.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .stream_logs(self.request.clone())
            .await?
            .into_inner();
        while let Some(chunk) = chunks.message().await? {
            retry.progress();
            let Some(chunk) = self.accept(chunk)? else {
                continue;
            };
            if sender.send(Ok(chunk)).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}

impl Logs {
    /// The part of a chunk that is new, if any.
    fn accept(
        &mut self,
        mut chunk: StreamLogsResponse,
    ) -> Result<Option<StreamLogsResponse>, Status> {
        // A stream that resumes must not count the lines again.
        if self.request.tail_lines.take().is_some() && chunk.is_tail {
            self.request.offset = chunk.offset;
        }
        if chunk.after_gap || chunk.skipped_lines.is_some() {
            self.request.offset = self.request.offset.max(chunk.offset);
        }
        let wanted = self.request.offset;
        if chunk.offset > wanted {
            return Err(Status::data_loss(format!(
                "the log of {} continues at byte {}, but byte {wanted} was expected",
                self.request.name, chunk.offset
            )));
        }
        if self.request.attempt == 0 {
            self.request.attempt = chunk.attempt;
        }
        if self.request.file.is_empty() {
            self.request.file.clone_from(&chunk.file);
        }
        let known = wanted - chunk.offset;
        let known = usize::try_from(known).unwrap_or(usize::MAX);
        if known > 0 {
            if known >= chunk.data.len() {
                return Ok(None);
            }
            chunk.data = chunk.data.slice(known..);
            chunk.offset = wanted;
        }
        self.request.offset = wanted + chunk.data.len() as u64;
        Ok(Some(chunk))
    }
}

/// See [`Client::watch_job`].
pub(super) fn job(client: Client, name: String) -> Resumed<Job> {
    start(client, Watch { name, shown: None })
}

struct Watch {
    name: String,
    /// Version that the reader has seen last, and whether the job had ended in it.
    shown: Option<(String, bool)>,
}

impl Source for Watch {
    type Message = Job;

    fn follows(&self) -> bool {
        true
    }

    async fn pass(
        &mut self,
        connection: &Connection,
        retry: &mut Retry,
        sender: &mpsc::Sender<Result<Job, Status>>,
    ) -> Result<(), Status> {
        let request = WatchJobRequest {
            name: self.name.clone(),
        };
        let mut jobs = JobServiceClient::new(connection.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .watch_job(request)
            .await?
            .into_inner();
        while let Some(job) = jobs.message().await? {
            retry.progress();
            let ended = has_ended(&job);
            let known = matches!(&self.shown, Some((etag, _)) if *etag == job.etag);
            if known && !job.etag.is_empty() {
                continue;
            }
            self.shown = Some((job.etag.clone(), ended));
            if sender.send(Ok(job)).await.is_err() {
                return Ok(());
            }
        }
        match self.shown {
            Some((_, true)) => Ok(()),
            // A scheduler ends its streams when it shuts down. Resume on another one.
            _ => Err(Status::unavailable("the scheduler ended the stream early")),
        }
    }
}
