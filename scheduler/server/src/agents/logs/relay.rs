//! `StreamLogs`: bytes of a file from the node that writes it to the client that reads it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use trainyard_core::access::Need;
use trainyard_grpc::node_file_service_client::NodeFileServiceClient;
use trainyard_proto::v1::{ReadNodeFileRequest, Role, StreamLogsRequest, StreamLogsResponse};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::overload;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;
use trainyard_shared::text::search;

use super::locate::{self, FileCandidates, FileLocation, Reader, Source};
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
/// How long a node may take to start sending a log before the share is tried. Requests to a frozen
/// agent would each wait for a connection of their own, one after another.
const BRIEF_WAIT: Duration = Duration::from_secs(2);
/// The same for a node that did not respond within [`RECENT`].
const SILENT_NODE_WAIT: Duration = Duration::from_millis(300);
const RECENT: Duration = Duration::from_secs(10);
/// The same for a node that reads the share.
const COPY_WAIT: Duration = Duration::from_secs(5);
/// First and longest pause before an agent is asked again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Starts a relay. The job must exist in the state by now.
pub fn stream(context: Arc<Context>, request: &StreamLogsRequest) -> Result<LogStream, Status> {
    let mut wanted = RequestedFile::check(
        &request.output_directory_id,
        &request.directory,
        &request.file,
    )?;
    if request.containing.len() > search::MAX_BYTES {
        let text = format!("must have at most {} bytes", search::MAX_BYTES);
        return Err(status::invalid_field("containing", text));
    }
    open_streams::require(&context, Need::Role(Role::Reader), &request.name)?;
    workdir::resolve(&context, &request.name, &mut wanted)?;
    let (subscription, uid) = context.subscribe_to_job(&request.name)?;
    let (sender, receiver) = mpsc::channel(OUTBOUND);
    let mut relay = Relay {
        context: Arc::clone(&context),
        name: request.name.clone(),
        uid,
        wanted,
        attempt: request.attempt,
        offset: request.offset,
        tail_lines: request.tail_lines,
        containing: request.containing.clone(),
        end_offset: request.end_offset,
        follow: request.follow,
        verify: request.verify,
        failing: None,
        is_copy: false,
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
    /// Until a node has responded.
    tail_lines: Option<u64>,
    containing: String,
    end_offset: u64,
    follow: bool,
    verify: bool,
    /// Since when no agent has answered, and the next pause.
    failing: Option<(Instant, Duration)>,
    /// `may_be_incomplete` of the last message.
    is_copy: bool,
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
        let mut is_retry = false;
        loop {
            let found = match self.locate(Source::Writer) {
                FileLocation::Never(status) => return Err(status),
                FileLocation::NotYet(_) if self.follow => {
                    subscription.changed().await;
                    continue;
                }
                FileLocation::NotYet(text) => {
                    return Err(status::precondition("NOT_YET", &self.name, text));
                }
                FileLocation::At(found) => found,
            };
            self.attempt = found.attempt;
            self.wanted.file.clone_from(&found.file);
            // Mounting an object store takes longer than the short wait.
            let is_remote = found.shared.iter().any(|shared| shared.remote.is_some());
            let is_brief = self.wanted.is_reported() && !is_remote && !is_retry;
            let Some(silent) = self.ask_each(&found, is_brief).await? else {
                return Ok(());
            };
            is_retry = false;
            let pause = if !silent.is_empty() && found.alive && self.read_copy().await {
                if !self.follow {
                    self.send_end(&found, true).await;
                    return Ok(());
                }
                self.failing = None;
                PAUSE.1
            } else if is_brief && silent.iter().any(|(_, error)| is_late(error)) {
                // No other node has the file, so the slow one gets its time.
                is_retry = true;
                continue;
            } else if let Some(lost) = &found.lost {
                // The others need not have it.
                return Err(lost.clone());
            } else {
                self.pause(&found, &silent)?
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = subscription.changed() => {}
            }
        }
    }

    /// Asks the nodes in turn. Returns `None` once one has sent the whole file, and otherwise those
    /// that did not respond. `is_brief`: whether each has only a short time to start its response.
    async fn ask_each<'a>(
        &mut self,
        found: &'a FileCandidates,
        is_brief: bool,
    ) -> Result<Option<Vec<(&'a str, Status)>>, Status> {
        let (mut silent, mut refusal) = (Vec::new(), None);
        for reader in &found.readers {
            // The writer knows that the copy is incomplete, and still has the whole log.
            if reader.may_be_incomplete && !silent.is_empty() && found.lost.is_none() {
                continue;
            }
            let silence = self.context.channels.last_silence(&reader.node);
            let wait = match silence {
                Some(time) if time.elapsed() < RECENT => SILENT_NODE_WAIT,
                _ => BRIEF_WAIT,
            };
            match self.read(found, reader, is_brief.then_some(wait)).await {
                RelayOutcome::Done => {
                    self.send_end(found, reader.may_be_incomplete).await;
                    return Ok(None);
                }
                // The path on shared storage may be open only on another node, such as the one that
                // exports it.
                RelayOutcome::Refused(status)
                    if status.code() == Code::FailedPrecondition && found.shared.is_some() =>
                {
                    refusal.get_or_insert(status);
                }
                RelayOutcome::Refused(status) => return Err(status),
                RelayOutcome::Missing => {}
                // A node that does not respond may still have the file.
                RelayOutcome::Broken(error) => {
                    self.context.channels.note_silence(&reader.node);
                    silent.push((&*reader.node, error));
                }
            }
        }
        refusal.map_or(Ok(Some(silent)), Err)
    }

    /// Makes sure that the last message says whether the file may be incomplete.
    async fn send_end(&self, found: &FileCandidates, may_be_incomplete: bool) {
        if may_be_incomplete != self.is_copy {
            let response = StreamLogsResponse {
                offset: self.offset,
                may_be_incomplete,
                attempt: found.attempt,
                file: found.file.clone(),
                ..StreamLogsResponse::default()
            };
            // A client that has left needs no message.
            let _ = self.sender.send(Ok(response)).await;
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
        let channels = &self.context.channels;
        (found.readers).sort_by_cached_key(|reader| channels.last_silence(&reader.node));
        for reader in &found.readers {
            match self.read(&found, reader, Some(COPY_WAIT)).await {
                RelayOutcome::Done => return true,
                RelayOutcome::Broken(_) => self.context.channels.note_silence(&reader.node),
                RelayOutcome::Missing | RelayOutcome::Refused(_) => {}
            }
        }
        false
    }

    /// The pause before the next try, or an error if retrying cannot help.
    fn pause(
        &mut self,
        found: &FileCandidates,
        silent: &[(&str, Status)],
    ) -> Result<Duration, Status> {
        let (since, pause) = *self.failing.get_or_insert((Instant::now(), PAUSE.0));
        self.failing = Some((since, (pause * 2).min(PAUSE.1)));
        let patience = if self.follow {
            AGENT_RETRY_TIMEOUT
        } else {
            PAUSE.1
        };
        match silent.last() {
            // The agent may not have seen the attempt yet; once the attempt is over nothing more
            // comes.
            None if self.follow && found.alive => Ok(pause),
            None => Err(status::precondition_with(
                "NO_FILE",
                &self.name,
                self.missing(found),
                [("attempt", found.attempt.to_string())],
            )),
            Some(_) if since.elapsed() < patience => Ok(pause),
            Some((node, error)) => Err(status::unavailable(
                NODE_UNREACHABLE,
                format!(
                    "{node} does not respond: {}; the file can be read when the node is back",
                    error.message()
                ),
            )),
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

    /// Reads from one node until the end of the file, or until something breaks. `wait` limits the
    /// time until its response starts.
    async fn read(
        &mut self,
        found: &FileCandidates,
        reader: &Reader,
        wait: Option<Duration>,
    ) -> RelayOutcome {
        let node = reader.node.as_str();
        let channel = match self.context.channels.agent(node, &reader.address) {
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
            tail_lines: self.tail_lines,
            containing: self.containing.clone(),
            end_offset: self.end_offset,
            follow: self.follow && found.alive,
            verify: self.verify && !self.follow,
            other_attempt: reader.other_attempt,
            shared: found
                .shared
                .clone()
                .map(|it| self.context.secrets.unlock(it, &self.context.state())),
        };
        let mut agent = NodeFileServiceClient::new(channel);
        let response = timeout(wait.unwrap_or(Duration::MAX), agent.read_node_file(request)).await;
        let late = |_| Err(Status::deadline_exceeded("no response"));
        let mut chunks = match response.unwrap_or_else(late) {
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
            if self.tail_lines.take().is_some() && chunk.is_tail {
                self.offset = chunk.offset;
            }
            if chunk.after_gap || chunk.skipped_lines.is_some() {
                self.offset = self.offset.max(chunk.offset);
            }
            if chunk.offset != self.offset {
                return RelayOutcome::Refused(status::internal(format!(
                    "{node} sent byte {} of {}, but byte {} was expected",
                    chunk.offset, found.file, self.offset
                )));
            }
            let bytes = chunk.data.len();
            self.is_copy = reader.may_be_incomplete;
            let response = StreamLogsResponse {
                offset: chunk.offset,
                data: chunk.data,
                after_gap: chunk.after_gap,
                check: chunk.check,
                is_tail: chunk.is_tail,
                skipped_lines: chunk.skipped_lines,
                may_be_incomplete: reader.may_be_incomplete,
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

fn is_late(error: &Status) -> bool {
    error.code() == Code::DeadlineExceeded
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
