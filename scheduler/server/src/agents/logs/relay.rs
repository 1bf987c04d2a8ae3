//! `StreamLogs`: bytes of a file from the node that writes it to the client that reads it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use trainyard_core::access::Need;
use trainyard_grpc::node_file_service_client::NodeFileServiceClient;
use trainyard_proto::v1::{ReadNodeFileRequest, Role, StreamLogsRequest, StreamLogsResponse};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::overload;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;

use super::locate::{self, FileCandidates, FileLocation, Source};
use super::request::{RequestedFile, list_command, removal};
use super::workdir;
use crate::auth::open_streams;
use crate::context::Context;
use crate::replica::changes::Subscription;
use crate::rpc::status;

/// The stream of a relay.
pub type LogStream = ReceiverStream<Result<StreamLogsResponse, Status>>;

/// Chunks on their way to a client.
const OUTBOUND: usize = 4;
/// How long an unresponsive agent is retried while its node is not lost.
const AGENT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// First and longest pause before an agent is asked again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Starts a relay. The job must exist in the state by now.
pub fn stream(context: Arc<Context>, request: &StreamLogsRequest) -> Result<LogStream, Status> {
    let mut wanted = RequestedFile::check(
        &request.output_directory_id,
        &request.directory,
        &request.file,
    )?;
    open_streams::require(&context, Need::Role(Role::Reader), &request.name)?;
    workdir::resolve(&context, &request.name, &mut wanted)?;
    let subscription = context
        .changes
        .job(&request.name)
        .map_err(|e| status::too_many(&e))?;
    let uid = context
        .state()
        .job(&request.name)
        .map(|job| job.uid.clone())
        .ok_or_else(|| status::not_found(&request.name))?;
    let (sender, receiver) = mpsc::channel(OUTBOUND);
    let mut relay = Relay {
        context: Arc::clone(&context),
        name: request.name.clone(),
        uid,
        wanted,
        attempt: request.attempt,
        offset: request.offset,
        follow: request.follow,
        verify: request.verify,
        failing: None,
        removed: None,
        sender: sender.clone(),
    };
    spawn::spawn(async move {
        let end = tokio::select! {
            end = relay.run(subscription) => end,
            () = sender.closed() => Ok(()),
            () = context.stopping.cancelled() => Err(status::stopping()),
        };
        if let Err(status) = end {
            // A client that has left needs no reason.
            let _ = sender.send(Err(status)).await;
        }
    });
    Ok(ReceiverStream::new(receiver))
}

struct Relay {
    context: Arc<Context>,
    name: String,
    uid: String,
    wanted: RequestedFile,
    /// 0 until the attempt is settled: the stream never changes over to another one.
    attempt: u32,
    /// Next byte to send.
    offset: u64,
    follow: bool,
    verify: bool,
    /// Since when no agent has answered, and the next pause.
    failing: Option<(Instant, Duration)>,
    /// When and why a node removed the file.
    removed: Option<String>,
    sender: mpsc::Sender<Result<StreamLogsResponse, Status>>,
}

enum RelayOutcome {
    /// The last byte is sent, or the client has left.
    Done,
    /// The node does not have the file (yet).
    Missing,
    /// The agent cannot be reached, or its stream broke.
    Broken(Status),
    /// The agent refused.
    Refused(Status),
}

impl Relay {
    async fn run(&mut self, mut subscription: Subscription) -> Result<(), Status> {
        loop {
            let found = match self.locate(Source::Writer) {
                FileLocation::Never(status) => return Err(status),
                FileLocation::NotYet(_) if self.follow => {
                    subscription.changed().await;
                    continue;
                }
                FileLocation::NotYet(text) => {
                    return Err(status::precondition("NOT_YET", &self.name, text, []));
                }
                FileLocation::At(found) => found,
            };
            self.attempt = found.attempt;
            self.wanted.file.clone_from(&found.file);
            let (mut last, mut refusal) = (RelayOutcome::Missing, None);
            for (node, address) in &found.nodes {
                match self.read(&found, node, address).await {
                    RelayOutcome::Done => return Ok(()),
                    // The path on shared storage may be open only on another node, such as the one
                    // that exports it.
                    RelayOutcome::Refused(status)
                        if status.code() == Code::FailedPrecondition && found.shared.is_some() =>
                    {
                        refusal.get_or_insert(status);
                    }
                    RelayOutcome::Refused(status) => return Err(status),
                    // A node that does not respond may still have the file.
                    RelayOutcome::Missing => {}
                    RelayOutcome::Broken(error) => last = RelayOutcome::Broken(error),
                }
            }
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
            // The others need not have it.
            if let Some(lost) = &found.lost {
                return Err(lost.clone());
            }
            let is_silent = found.alive && matches!(last, RelayOutcome::Broken(_));
            let pause = if is_silent && self.read_copy().await {
                if !self.follow {
                    return Ok(());
                }
                self.failing = None;
                PAUSE.1
            } else {
                self.pause(&found, last)?
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = subscription.changed() => {}
            }
        }
    }

    fn locate(&self, source: Source) -> FileLocation {
        locate::file(
            &self.context.state(),
            &self.context.clock.now(),
            (&self.name, &self.uid),
            self.attempt,
            &self.wanted,
            source,
        )
    }

    /// Sends what the share has of a log whose writer does not respond. Returns whether another
    /// node could read it.
    async fn read_copy(&mut self) -> bool {
        let FileLocation::At(mut found) = self.locate(Source::Copy) else {
            return false;
        };
        // Only the writer knows when the log ends.
        found.alive = false;
        for (node, address) in &found.nodes {
            if matches!(self.read(&found, node, address).await, RelayOutcome::Done) {
                return true;
            }
        }
        false
    }

    /// The pause before the next try, or an error if retrying cannot help.
    fn pause(&mut self, found: &FileCandidates, last: RelayOutcome) -> Result<Duration, Status> {
        let (since, pause) = *self.failing.get_or_insert((Instant::now(), PAUSE.0));
        self.failing = Some((since, (pause * 2).min(PAUSE.1)));
        match last {
            // The agent may not have seen the attempt yet; once the attempt is over nothing more
            // comes.
            RelayOutcome::Missing if self.follow && found.alive => Ok(pause),
            RelayOutcome::Missing => Err(status::precondition(
                "NO_FILE",
                &self.name,
                self.missing(found),
                [("attempt", found.attempt.to_string())],
            )),
            RelayOutcome::Broken(_) if since.elapsed() < AGENT_RETRY_TIMEOUT && self.follow => {
                Ok(pause)
            }
            RelayOutcome::Broken(_) if since.elapsed() < PAUSE.1 => Ok(pause),
            RelayOutcome::Broken(error) => {
                let nodes: Vec<&str> = found.nodes.iter().map(|(node, _)| node.as_str()).collect();
                Err(status::unavailable(
                    NODE_UNREACHABLE,
                    format!(
                        "{} does not respond: {}; the file can be read when the node is back",
                        nodes.join(", "),
                        error.message()
                    ),
                ))
            }
            RelayOutcome::Refused(status) => Err(status),
            RelayOutcome::Done => Ok(Duration::ZERO),
        }
    }

    fn missing(&self, found: &FileCandidates) -> String {
        let FileCandidates { attempt, file, .. } = found;
        let name = &self.name;
        if let Some(removed) = &self.removed {
            return format!("{file} of attempt {attempt} of {name} is not available: {removed}");
        }
        match &found.written_to {
            Some(path) if !found.alive && path.contains("AZ_BATCHAI_JOB_TEMP") => format!(
                "{file} of attempt {attempt} of {name} is no longer kept on its node, which removes the logs of old attempts; the job had \
                 no log directory on shared storage"
            ),
            // Nodes keep the newest logs only, and reach a share while it is mounted.
            Some(path) if !found.alive => format!(
                "{file} of attempt {attempt} of {name} is no longer kept on its node; the job wrote it to {path}, on the share that was \
                 mounted there"
            ),
            _ => format!(
                "attempt {attempt} of {name} has no file {file} in that directory; `{}` lists its files",
                list_command(name, *attempt, &self.wanted)
            ),
        }
    }

    /// Reads from one node until the end of the file, or until something breaks.
    async fn read(&mut self, found: &FileCandidates, node: &str, address: &str) -> RelayOutcome {
        let channel = match self.context.channels.agent(node, address) {
            Ok(channel) => channel,
            Err(status) => return RelayOutcome::Refused(status),
        };
        let request = ReadNodeFileRequest {
            uid: found.uid.clone(),
            attempt: found.attempt,
            output_directory_id: self.wanted.id_on_node(),
            directory: self.wanted.directory.clone(),
            include_private: self.wanted.include_private,
            file: found.file.clone(),
            offset: self.offset,
            follow: self.follow && found.alive,
            verify: self.verify && !self.follow,
            other_attempt: found.other_attempts.get(node).copied().unwrap_or(0),
            shared: found
                .shared
                .clone()
                .map(|it| self.context.secrets.unlock(it, &self.context.state())),
        };
        let mut chunks = match NodeFileServiceClient::new(channel)
            .read_node_file(request)
            .await
        {
            Ok(response) => response.into_inner(),
            Err(status) => {
                self.removed = self.removed.take().or_else(|| removal(node, &status));
                return sort(node, status);
            }
        };
        loop {
            let chunk = match chunks.message().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return RelayOutcome::Done,
                Err(status) => return sort(node, status),
            };
            self.failing = None;
            if chunk.after_gap {
                self.offset = self.offset.max(chunk.offset);
            }
            if chunk.offset != self.offset {
                return RelayOutcome::Refused(status::internal(format!(
                    "{node} sent byte {} of {}, but byte {} was expected",
                    chunk.offset, found.file, self.offset
                )));
            }
            let bytes = chunk.data.len();
            let response = StreamLogsResponse {
                offset: chunk.offset,
                data: chunk.data,
                after_gap: chunk.after_gap,
                check: chunk.check,
                attempt: found.attempt,
                file: found.file.clone(),
            };
            if self.sender.send(Ok(response)).await.is_err() {
                return RelayOutcome::Done;
            }
            self.offset += u64::try_from(bytes).unwrap_or(u64::MAX);
        }
    }
}

fn sort(node: &str, error: Status) -> RelayOutcome {
    if let Some(delay) = overload::delay(&error) {
        let text = format!("{node}: {}", error.message());
        return RelayOutcome::Refused(status::overloaded(text, delay));
    }
    // Transport errors have a source, whatever their code.
    if std::error::Error::source(&error).is_some() {
        return RelayOutcome::Broken(error);
    }
    match error.code() {
        Code::NotFound => RelayOutcome::Missing,
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => {
            RelayOutcome::Broken(error)
        }
        _ => {
            tracing::debug!(node, %error, "an agent refused to read a file");
            RelayOutcome::Refused(Status::new(
                error.code(),
                format!("{node}: {}", error.message()),
            ))
        }
    }
}
