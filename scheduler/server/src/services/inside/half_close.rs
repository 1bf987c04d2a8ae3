//! Forwards a client's messages to an agent. A client that closes its sending side has no more
//! input, and still gets the whole response.
//!
//! To an agent, the end of a stream means that the client or this scheduler is gone. So a
//! half-close reaches the agent as the messages that the client could have sent instead.

use std::time::Duration;

use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use trainyard_proto::v1::{
    ExecRequest, ExecResponse, ForwardRequest, ForwardResponse, InputEnd, StepEvent, StepInput,
    StepRequest, StorageRequest, StorageResponse, exec_request, step_event, step_request,
};
use trainyard_runtime::rpc::budget;

/// Tonic reports a cancelled request as a half-close, and drops its response a moment later. A
/// command must not take truncated input for complete.
const CANCEL_WAIT: Duration = Duration::from_millis(100);

/// A client's message in a two-way stream.
pub(super) trait ClientMessage: Sized + Send + 'static {
    type Response: Send + 'static;

    /// `None`: the agent takes the end of the stream for the end of the input.
    fn input_end() -> Option<Self> {
        None
    }

    /// The error for a client whose messages can no longer be read.
    fn refusal(error: Status) -> Status {
        error
    }

    /// What the agent waits for after this response, before it ends the stream.
    fn confirmation(_: &Self::Response) -> Option<Self> {
        None
    }
}

impl ClientMessage for ForwardRequest {
    type Response = ForwardResponse;
}

impl ClientMessage for StorageRequest {
    type Response = StorageResponse;

    /// An upload resumes.
    fn refusal(error: Status) -> Status {
        budget::as_overload(error)
    }
}

impl ClientMessage for ExecRequest {
    type Response = ExecResponse;

    fn input_end() -> Option<Self> {
        let kind = Some(exec_request::Kind::InputEnd(InputEnd {}));
        Some(Self { kind })
    }
}

impl ClientMessage for StepRequest {
    type Response = StepEvent;

    fn input_end() -> Option<Self> {
        let kind = Some(step_request::Kind::Input(StepInput {
            last: true,
            ..StepInput::default()
        }));
        Some(Self { kind })
    }

    fn confirmation(event: &StepEvent) -> Option<Self> {
        let kind = Some(step_request::Kind::Done(true));
        matches!(event.kind, Some(step_event::Kind::End(_))).then_some(Self { kind })
    }
}

/// `confirmation` closes when the response has ended, or the client has left. `refused` gets
/// the reason if the client's messages cannot be read.
pub(super) async fn pass<Q: ClientMessage, N>(
    mut from: Streaming<Q>,
    wrap: fn(Q) -> N,
    to: mpsc::Sender<N>,
    mut confirmation: mpsc::Receiver<Q>,
    refused: mpsc::Sender<Status>,
) -> Option<()> {
    let refuse = |error| refused.try_send(Q::refusal(error));
    while let Some(message) = from.message().await.map_err(refuse).ok()? {
        to.send(wrap(message)).await.ok()?;
    }
    let input_end = Q::input_end()?;
    tokio::time::sleep(CANCEL_WAIT).await;
    if confirmation.is_closed() {
        return None;
    }
    to.send(wrap(input_end)).await.ok()?;
    let last = confirmation.recv().await?;
    to.send(wrap(last)).await.ok()
}
