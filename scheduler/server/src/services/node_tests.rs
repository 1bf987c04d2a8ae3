//! `TestNodes`: runs a [node test](crate::leader::node_test) for as long as its caller listens.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trainyard_core::access::Need;
use trainyard_proto::v1::{Role, TestNodesRequest, TestNodesResponse};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::names::NodeName;

use super::fields::name;
use crate::auth::open_streams;
use crate::config::node_test::mistake;
use crate::context::Context;
use crate::leader::node_test::Test;
use crate::rpc::status;

/// Lines of progress on their way to the client. More are dropped.
const OUTBOUND: usize = 256;

/// The messages of a test.
pub(super) type TestStream = ReceiverStream<Result<TestNodesResponse, Status>>;

pub(super) fn start(
    context: &Arc<Context>,
    request: TestNodesRequest,
) -> Result<TestStream, Status> {
    open_streams::require(context, Need::Role(Role::Operator), "")?;
    let leadership = context.leading()?;
    let test = Test::new(Arc::clone(context), complete(context, request)?, false);
    let (sender, receiver) = mpsc::channel(OUTBOUND);
    spawn::spawn(async move {
        let message = || TestNodesResponse {
            job_prefix: test.job_prefix().to_owned(),
            ..TestNodesResponse::default()
        };
        let progress = |progress| {
            drop(sender.try_send(Ok(TestNodesResponse {
                progress,
                ..message()
            })))
        };
        let run = async {
            let report = test.run(&progress).await?;
            for node in &report.nodes {
                test.record(node).await;
            }
            Ok(TestNodesResponse {
                report: Some(report),
                ..message()
            })
        };
        let last = tokio::select! {
            last = run => last,
            () = sender.closed() => return,
            () = leadership.ended.cancelled() => Err(Status::aborted("the leader changed")),
        };
        // A client that has left needs no report.
        let _ = sender.send(last).await;
    });
    Ok(ReceiverStream::new(receiver))
}

/// Checks the request, and fills in the nodes.
fn complete(context: &Context, mut request: TestNodesRequest) -> Result<TestNodesRequest, Status> {
    if let Some((field, problem)) = mistake(&request) {
        return Err(status::invalid_field(field, problem));
    }
    let state = context.state();
    for node in &request.nodes {
        let _: NodeName = name("nodes", node)?;
        if !state.has_node(node) {
            return Err(status::not_found(node));
        }
    }
    if request.nodes.is_empty() {
        request.nodes = state
            .nodes("", usize::MAX)
            .into_iter()
            .map(|it| it.name)
            .collect();
    }
    if request.nodes.is_empty() {
        let text = "there is no node to test; join one with `trainyard-agent join`";
        return Err(Status::failed_precondition(text));
    }
    request.nodes.sort();
    request.nodes.dedup();
    Ok(request)
}
