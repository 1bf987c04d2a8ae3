//! `InsideService`: commands and connections into running jobs and nodes, relayed to the node's
//! agent.
//!
//! [`locate`] selects the node using only the state. A stream stays on the scheduler that the
//! client contacted, so a leader change does not interrupt a shell. Nothing is buffered: a message
//! is read from one side only when the other side can accept it.

mod half_close;
mod locate;
mod rank;
mod steps;
mod storage;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use trainyard_core::access::Need;
use trainyard_grpc::inside_service_server::InsideService;
use trainyard_grpc::node_inside_service_client::NodeInsideServiceClient;
use trainyard_proto::v1::{
    ExecRequest, ExecResponse, ForwardRequest, ForwardResponse, GetJobStacksRequest, InsideTarget,
    JobStacks, NodeExecRequest, NodeForwardRequest, Role, exec_request, forward_request,
};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::overload;
use trainyard_shared::rpc::reason::{NODE_UNREACHABLE, STORAGE_NOT_MOUNTED};

use crate::agents::stacks;
use crate::auth::{audit, open_streams};
use crate::context::Context;
use crate::peers;
use crate::router::client_name;
use crate::rpc::status;
use half_close::ClientMessage;
use locate::Target;
pub use storage::Storages;

/// Messages on their way to a client.
const QUEUED: usize = 4;
/// How long a client may take to say what it wants.
const FIRST_WAIT: Duration = Duration::from_secs(10);

type Relayed<T> = ReceiverStream<Result<T, Status>>;
type Messages<T> = ReceiverStream<T>;

/// Implements `InsideService`.
#[derive(Debug, Clone)]
pub struct Inside(pub Arc<Context>);

#[tonic::async_trait]
impl InsideService for Inside {
    type ExecJobStream = Relayed<ExecResponse>;
    type ExecNodeStream = Relayed<ExecResponse>;
    type ForwardJobStream = Relayed<ForwardResponse>;

    async fn exec_job(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecJobStream>, Status> {
        let user = client_name(&request);
        let (metadata, _, mut messages) = request.into_parts();
        let first = first(&mut messages).await?;
        let Some(exec_request::Kind::Start(start)) = &first.kind else {
            return Err(no_start());
        };
        let (job, node, rank) = (start.job.clone(), start.node.clone(), start.rank);
        audit::set_resource(&job, "");
        let place = self.of_job(&metadata, &job, &node, rank).await?;
        self.exec(user, place, first, messages).await
    }

    async fn get_job_stacks(
        &self,
        request: Request<GetJobStacksRequest>,
    ) -> Result<Response<JobStacks>, Status> {
        let user = client_name(&request);
        let (metadata, _, request) = request.into_parts();
        audit::set_resource(&request.job, "");
        self.of_job(&metadata, &request.job, "", None).await?;
        let mut attempt = {
            let state = self.0.state();
            let job = state.job(&request.job);
            let job = job.ok_or_else(|| status::not_found(&request.job))?;
            state.running_attempt(&job)
        };
        attempt.target.user = user;
        Ok(Response::new(stacks::collect(&self.0, &attempt).await))
    }

    async fn exec_node(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecNodeStream>, Status> {
        let user = client_name(&request);
        let (metadata, _, mut messages) = request.into_parts();
        let first = first(&mut messages).await?;
        let Some(exec_request::Kind::Start(start)) = &first.kind else {
            return Err(no_start());
        };
        audit::set_resource(&locate::full(&start.node), "");
        peers::catch_up_unless_stale(&self.0, &metadata).await?;
        // The router may have checked outdated roles, before this scheduler caught up.
        open_streams::require(&self.0, Need::Role(Role::Administrator), "")?;
        let place = locate::of_node(&self.0.state(), &start.node)?;
        self.exec(user, place, first, messages).await
    }

    async fn forward_job(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardJobStream>, Status> {
        let user = client_name(&request);
        let (metadata, _, mut messages) = request.into_parts();
        let first = first(&mut messages).await?;
        let Some(forward_request::Kind::Start(start)) = &first.kind else {
            return Err(no_start());
        };
        let (job, node, rank) = (start.job.clone(), start.node.clone(), start.rank);
        audit::set_resource(&job, "");
        let place = self.of_job(&metadata, &job, &node, rank).await?;
        let wrap = |request| NodeForwardRequest {
            target: None,
            request: Some(request),
        };
        let mut first = wrap(first);
        first.target = Some(place.target(user));
        let call = |channel, messages| async move {
            let mut agent = NodeInsideServiceClient::new(channel);
            agent.forward_here(messages).await
        };
        self.relay(place, first, messages, wrap, call).await
    }
}

impl Inside {
    async fn of_job(
        &self,
        metadata: &MetadataMap,
        job: &str,
        node: &str,
        rank: Option<u32>,
    ) -> Result<Target, Status> {
        self.require_entry(metadata, job).await?;
        locate::of_job(&self.0.state(), job, node, rank)
    }

    /// Checks that the caller may run commands in the job, now and while the request is open.
    async fn require_entry(&self, metadata: &MetadataMap, job: &str) -> Result<(), Status> {
        peers::catch_up_unless_stale(&self.0, metadata).await?;
        // A command in a job has the job's account and secrets.
        open_streams::require(&self.0, Need::EnterJob, job)?;
        let spec = self.0.state().job(job).and_then(|job| job.spec.clone());
        if let Some(cluster) = spec.and_then(|spec| spec.cluster) {
            // It may be the cluster of another workspace.
            if !self.0.state().is_guest_on(&cluster.id, job) {
                open_streams::require(&self.0, Need::Role(Role::Contributor), &cluster.id)?;
            }
        }
        Ok(())
    }

    async fn exec(
        &self,
        user: String,
        place: Target,
        first: ExecRequest,
        rest: Streaming<ExecRequest>,
    ) -> Result<Response<Relayed<ExecResponse>>, Status> {
        let wrap = |request| NodeExecRequest {
            target: None,
            request: Some(request),
        };
        let mut first = wrap(first);
        first.target = Some(place.target(user));
        let call = |channel, messages| async move {
            let mut agent = NodeInsideServiceClient::new(channel);
            agent.exec_here(messages).await
        };
        self.relay(place, first, rest, wrap, call).await
    }

    /// Calls the agent with the client's messages, and passes its answers on until either side
    /// leaves.
    async fn relay<Q, N, A, F>(
        &self,
        place: Target,
        first: N,
        rest: Streaming<Q>,
        wrap: fn(Q) -> N,
        call: impl FnOnce(Channel, Messages<N>) -> F,
    ) -> Result<Response<Relayed<A>>, Status>
    where
        Q: ClientMessage<Response = A>,
        N: Send + 'static,
        A: Send + 'static,
        F: Future<Output = Result<Response<Streaming<A>>, Status>> + Send,
    {
        let (channels, node) = (&self.0.channels, &place.node);
        // Copies and steps are many, and their agent reads all that it is sent.
        let (channel, hangup) = if place.may_repeat {
            (channels.agent(node, &place.address)?, None)
        } else {
            channels
                .exclusive(node, &place.address)
                .map(|(channel, hangup)| (channel, Some(hangup)))?
        };
        // The stream is charged for one message.
        let (to, messages) = mpsc::channel(1);
        // There is room.
        let _ = to.send(first).await;
        let (confirm, confirmation) = mpsc::channel(1);
        let (refused, mut refusal) = mpsc::channel(1);
        spawn::spawn(async move {
            half_close::pass(rest, wrap, to, confirmation, refused).await;
        });
        let messages = ReceiverStream::new(messages);
        let answers = call(channel, messages).await;
        let mut answers = answers
            .map_err(|error| explain(&self.0, &place, error))?
            .into_inner();
        let (sender, receiver) = mpsc::channel(QUEUED);
        let context = Arc::clone(&self.0);
        spawn::spawn(async move {
            // The agent ends the command when it loses the connection.
            let _hangup = hangup;
            loop {
                let answer = tokio::select! {
                    biased;
                    Some(error) = refusal.recv() => {
                        let _ = sender.send(Err(error)).await;
                        return;
                    }
                    () = sender.closed() => return,
                    () = context.stopping.cancelled() => Err(status::stopping()),
                    answer = answers.message() => answer,
                };
                let (answer, last) = match answer {
                    Ok(Some(answer)) => {
                        if let Some(message) = Q::confirmation(&answer) {
                            let _ = confirm.try_send(message);
                        }
                        (Ok(answer), false)
                    }
                    Ok(None) => return,
                    Err(error) => (Err(explain(&context, &place, error)), true),
                };
                if sender.send(answer).await.is_err() || last {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// What a client wants. It may not send anything for a while.
async fn first<Q>(messages: &mut Streaming<Q>) -> Result<Q, Status> {
    let first = tokio::time::timeout(FIRST_WAIT, messages.message()).await;
    first.map_err(|_| no_start())??.ok_or_else(no_start)
}

fn no_start() -> Status {
    status::invalid_field("start", "must be the first message")
}

/// An agent's refusal with the name of its node, or why nothing is heard of it. Never a code on
/// which clients repeat a call: a command must not run twice.
fn explain(context: &Context, place: &Target, error: Status) -> Status {
    let node = &place.node;
    if let Some(delay) = overload::delay(&error) {
        return status::overloaded(format!("{node}: {}", error.message()), delay);
    }
    if overload::is_refused_for(&error, STORAGE_NOT_MOUNTED) {
        return status::precondition(STORAGE_NOT_MOUNTED, node, error.message());
    }
    // What the connection itself says has a source, whatever its code is.
    let broken = std::error::Error::source(&error).is_some();
    match error.code() {
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => {
            lost(context, place, &error)
        }
        _ if broken => lost(context, place, &error),
        code => Status::new(code, format!("{node}: {}", error.message())),
    }
}

fn lost(context: &Context, place: &Target, error: &Status) -> Status {
    context.channels.note_silence(&place.node);
    let node = &place.node;
    if place.may_repeat {
        let text = format!("{node} does not respond: {}", error.message());
        return status::unavailable(NODE_UNREACHABLE, text);
    }
    let text = format!(
        "{node} no longer responds: {}; the operation on the node ends automatically, and you can start it again when the node is back",
        error.message()
    );
    status::precondition(NODE_UNREACHABLE, node, text)
}

impl Target {
    fn target(&self, user: String) -> InsideTarget {
        InsideTarget {
            user,
            job: self.job.clone(),
            uid: self.uid.clone(),
            attempt: self.attempt,
        }
    }
}
