//! Serves one client of a step on the first node: sends its messages to all nodes of the step, and
//! merges their events.
//!
//! A session keeps nothing that a client cannot send again. Its end never ends the step; only
//! `done` does.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use trainyard_proto::v1::{
    StepBegin, StepEvent, StepRequest, StepStart, step_event::Kind, step_request,
};
use trainyard_shared::limits::MAX_PATH_BYTES;

use super::client_state::ClientState;
use super::context::{Counted, QUEUED, until};
use super::lifetime::{Admission, Admitted, Attendance, Coordinator};
use super::link::{Link, Progress, Shared};
use super::part::is_fatal;
use super::placement::NODE_TASKS_MAX;
use crate::layout::can_name_a_directory;

/// Maximum size of a step's command, environment and options. The kernel accepts about as much.
const START_MAX: usize = 2 << 20;
/// Maximum length of the lists of nodes in a request.
const NODE_NAMES_MAX: usize = 16_384;
/// Maximum number of a step's arguments and environment variables. An empty one is small in the
/// request, but not in memory.
const WORDS_MAX: usize = 131_072;
const SHARED_CPUS: &str = "this step starts although other steps hold its CPUs, where Slurm would wait; add --exact to wait, or --overlap to share them";

type Sender = mpsc::Sender<Result<StepEvent, Status>>;
pub(super) type Events = mpsc::Receiver<Result<StepEvent, Status>>;

/// Starts or resumes a step. `is_forwarded`: whether the client is on another node of the job.
pub(super) fn open(
    coordinator: &Arc<Coordinator>,
    start: StepStart,
    is_forwarded: bool,
    mut requests: impl Stream<Item = StepRequest> + Send + Unpin + 'static,
) -> Result<Events, Status> {
    check(&start)?;
    let context = &coordinator.context;
    if start.attempt != 0 && start.attempt != context.key.attempt {
        return Err(Status::not_found(
            "the step has ended, because the job was restarted",
        ));
    }
    let (sender, events) = mpsc::channel(QUEUED);
    let mut client = ClientState::default();
    match coordinator.try_admit(&start, is_forwarded)? {
        Admission::Admitted(admitted) => {
            serve(coordinator, *admitted, start, client, requests, sender)
        }
        Admission::Waiting(reason) => {
            let coordinator = Arc::clone(coordinator);
            context.spawn(async move {
                let admitted = tokio::select! {
                    biased;
                    status = wait(&start, reason, &mut client, &mut requests, &sender) => Err(status),
                    admitted = coordinator.admit(&start, is_forwarded) => admitted,
                };
                match admitted {
                    Ok(admitted) => serve(&coordinator, admitted, start, client, requests, sender),
                    Err(status) => drop(sender.send(Err(status)).await),
                }
            });
        }
    }
    Ok(events)
}

/// Serves the client of a step that cannot start yet. Returns why the step is given up.
async fn wait(
    start: &StepStart,
    reason: String,
    client: &mut ClientState,
    requests: &mut (impl Stream<Item = StepRequest> + Unpin),
    sender: &Sender,
) -> Status {
    let kind = Some(Kind::Waiting(reason.clone()));
    let _ = sender.send(Ok(StepEvent { kind })).await;
    let seconds = start.claim.unwrap_or_default().max_wait_seconds;
    let mut limit = std::pin::pin!(tokio::time::sleep(Duration::from_secs(seconds.into())));
    loop {
        let request = tokio::select! {
            Some(request) = requests.next() => request,
            () = sender.closed() => break,
            () = &mut limit, if seconds > 0 => return Status::failed_precondition(reason),
        };
        match request.kind {
            Some(step_request::Kind::Done(true)) => break,
            Some(step_request::Kind::Signal(signal)) if is_fatal(&signal) => break,
            Some(kind) => {
                if let Err(status) = client.take(kind, 0) {
                    return status;
                }
            }
            None => {}
        }
    }
    Status::failed_precondition("it was cancelled while it waited for other steps")
}

/// Serves the client of an admitted step in the background.
fn serve(
    coordinator: &Arc<Coordinator>,
    (record, attendance): Admitted,
    start: StepStart,
    mut client: ClientState,
    requests: impl Stream<Item = StepRequest> + Send + Unpin + 'static,
    sender: Sender,
) {
    let context = &coordinator.context;
    client.confirm_output(&start.offsets, record.step.task_count);
    let shared = Arc::new(Shared {
        context: Arc::clone(context),
        parts: Arc::clone(&coordinator.parts),
        record,
        start,
        client: watch::Sender::new(client),
        progress: watch::Sender::default(),
        events: sender,
    });
    attendance.send_modify(|it| (it.client, it.is_connected) = (it.client + 1, true));
    let own = attendance.borrow().client;
    let (coordinator, session) = (Arc::clone(coordinator), Counted::new(&coordinator.sessions));
    context.spawn(async move {
        let is_replaced = |it: &Attendance| it.client != own || it.is_closed;
        let result = tokio::select! {
            biased;
            result = take_requests(&coordinator, &shared, requests) => result,
            () = until(&attendance, is_replaced) => Err(Status::unavailable("another client has resumed the step")),
            () = send_events(&coordinator, &shared, session) => Ok(false),
        };
        // While the job is stopping, its tasks have their grace period whatever happens to the
        // client.
        let is_done = matches!(result, Ok(true)) && !shared.parts.is_stopping();
        attendance.send_modify(|it| {
            it.is_connected &= it.client != own;
            it.is_closed |= is_done && it.client == own;
        });
        if let Err(status) = result {
            let _ = shared.events.send(Err(status)).await;
        }
    });
}

fn check(start: &StepStart) -> Result<(), Status> {
    let words = start.command.iter().chain(&start.environment);
    let problem = if !can_name_a_directory(&start.id) {
        "id: must be 1 to 64 letters, digits and `-`"
    } else if start.command.first().is_none_or(Vec::is_empty) {
        "command: must name a program"
    } else if start.encoded_len() > START_MAX {
        "the command and the environment must not be larger than 2 MiB; put long values into files"
    } else if start.command.len() + start.environment.len() > WORDS_MAX {
        "the command and the environment must not have more than 131072 entries; put long lists into files"
    } else if start.output.len().max(start.error.len()) > MAX_PATH_BYTES {
        "output, error: must not be longer than 4096 bytes"
    } else if words.chain([&start.directory]).any(|it| it.contains(&0)) {
        "the command, the environment and the directory must not contain a NUL byte"
    } else if start.directory.first().is_some_and(|first| *first != b'/') {
        "directory: must be an absolute path"
    } else if start.nodes.len() + start.exclude_nodes.len() > NODE_NAMES_MAX {
        "nodes, exclude_nodes: must not have more than 16384 names"
    } else if start
        .gpu_binding
        .iter()
        .any(|binding| binding.masks.len() > NODE_TASKS_MAX as usize)
    {
        "gpu_binding: must not have more than 1024 masks"
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

/// Reads the client's messages without ever waiting for a node. Returns whether the client is done,
/// as opposed to disconnected.
async fn take_requests(
    coordinator: &Coordinator,
    shared: &Shared,
    mut requests: impl Stream<Item = StepRequest> + Unpin,
) -> Result<bool, Status> {
    while let Some(request) = requests.next().await {
        match request.kind {
            Some(step_request::Kind::Done(true)) => return Ok(true),
            // Other nodes may learn of the stop later.
            Some(step_request::Kind::Signal(signal))
                if signal.unless_stopping && shared.parts.is_stopping() => {}
            Some(kind) => {
                if matches!(kind, step_request::Kind::Signal(signal) if signal.is_timeout) {
                    coordinator.time_out(&shared.record.id);
                }
                let mut taken = Ok(());
                let tasks = shared.record.step.task_count;
                (shared.client).send_modify(|client| taken = client.take(kind, tasks));
                taken?;
            }
            None => {}
        }
    }
    // A client may have nothing more to send.
    shared.events.closed().await;
    Ok(false)
}

/// Sends everything from `begin` to `end`, and then waits, because `done` may follow.
async fn send_events(coordinator: &Arc<Coordinator>, shared: &Arc<Shared>, session: Counted) {
    let (record, assignment) = (&shared.record, shared.context.assignment());
    let name = |index: &u32| shared.context.node_name(*index);
    let begin = StepBegin {
        attempt: assignment.attempt,
        number: record.plan.number,
        task_nodes: record.plan.task_nodes.iter().map(name).collect(),
        knows_claims: true,
    };
    send(shared, Kind::Begin(begin)).await;
    if shared.start.attempt == 0 && coordinator.first_sharing.get() == Some(&record.id) {
        send(shared, Kind::Warning(SHARED_CPUS.to_owned())).await;
    }
    let mut links = JoinSet::new();
    for node in record.allocations.keys() {
        links.spawn(Link::new(Arc::clone(shared), *node).run());
    }
    tokio::select! {
        () = async { while links.join_next().await.is_some() {} } => {}
        never = confirm_input(shared) => match never {},
    }
    let highest = shared.progress.borrow().highest.clone();
    send(shared, Kind::End(coordinator.finish(&record.id, &highest))).await;
    drop(session);
    std::future::pending().await
}

/// Confirms the input that all nodes have stored, as fast as the fastest task reads it.
async fn confirm_input(shared: &Shared) -> ! {
    let offset = |it: &Progress| it.stored.values().copied().fold(it.read, u64::min);
    let mut known = 0;
    loop {
        until(&shared.progress, |progress| offset(progress) > known).await;
        known = offset(&shared.progress.borrow());
        if (shared.client).send_if_modified(|client| client.confirm_input(known)) {
            send(shared, Kind::InputOffset(known)).await;
        }
    }
}

async fn send(shared: &Shared, kind: Kind) {
    let _ = shared.events.send(Ok(StepEvent { kind: Some(kind) })).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_request_that_would_be_large_in_memory_is_refused() {
        let start = StepStart {
            id: "a".to_owned(),
            command: vec![b"true".to_vec()],
            ..StepStart::default()
        };
        assert!(check(&start).is_ok());
        let empty_entries = StepStart {
            environment: vec![Vec::new(); WORDS_MAX],
            ..start.clone()
        };
        assert!(check(&empty_entries).is_err());
        let long_pattern = StepStart {
            error: "%x".repeat(MAX_PATH_BYTES),
            ..start
        };
        assert!(check(&long_pattern).is_err());
    }
}
