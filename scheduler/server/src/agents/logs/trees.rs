//! `CopyJobFiles`: passes on the listing of a tree from each node that has its own copy of the
//! directory, or many files from one node.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use trainyard_core::access::Need;
use trainyard_grpc::node_file_service_client::NodeFileServiceClient;
use trainyard_proto::v1::{CopyJobFilesRequest, FileBatch, ReadNodeFilesRequest, Role};
use trainyard_runtime::daemon::spawn;

use super::list::{Failures, ask_holders};
use super::request::{RequestedFile, STDOUTERR};
use super::workdir;
use crate::agents::fanout::ask_all;
use crate::auth::open_streams;
use crate::context::Context;
use crate::rpc::status;

/// Messages that wait for the client.
const OUTBOUND: usize = 2;

/// The response of `CopyJobFiles`.
pub type Batches = ReceiverStream<Result<FileBatch, Status>>;

/// A node, its first message and the others.
type Response = (String, FileBatch, Streaming<FileBatch>);

/// Starts the response. The job must exist in the state by now.
pub async fn read_tree(
    context: &Arc<Context>,
    request: CopyJobFilesRequest,
) -> Result<Batches, Status> {
    let name = request.name.as_str();
    let mut wanted = RequestedFile::check(&request.output_directory_id, &request.path, "-")?;
    open_streams::require(context, Need::Role(Role::Reader), name)?;
    if wanted.output_directory_id == STDOUTERR {
        let text = "logs are read with ListJobFiles and StreamLogs, which know each attempt's own";
        return Err(Status::unimplemented(text));
    }
    workdir::resolve(context, name, &mut wanted)?;
    let (wanted, request) = (&wanted, &request);
    let asking = ask_holders(
        context,
        (name, request.attempt),
        wanted,
        |mut nodes, place, attempt| {
            nodes.retain(|(node, _)| request.node.is_empty() || *node == request.node);
            let asked = ReadNodeFilesRequest {
                place: Some(place),
                read: request.read.clone(),
            };
            async move {
                let (responses, mut failures) = ask_nodes(context, nodes, asked).await?;
                if !responses.is_empty() {
                    return Ok((responses, failures));
                }
                if !request.node.is_empty() {
                    // It may be among the nodes that are asked next.
                    failures.add(
                        &request.node,
                        &Status::unavailable("it has not read the files"),
                    );
                }
                Err(failures.error(name, attempt.number, wanted))
            }
        },
    );
    let (responses, failures) = asking.await?;
    let (sender, receiver) = mpsc::channel(OUTBOUND);
    let context = Arc::clone(context);
    spawn::spawn(async move {
        let end = tokio::select! {
            end = relay(responses, failures.warnings().collect(), &sender) => end,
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

/// Returns one response for each different directory.
async fn ask_nodes(
    context: &Context,
    nodes: Vec<(String, String)>,
    request: ReadNodeFilesRequest,
) -> Result<(Vec<Response>, Failures), Status> {
    let ask = |channel| {
        let request = request.clone();
        async move {
            let mut agent = NodeFileServiceClient::new(channel);
            let mut rest = agent.read_node_files(request).await?.into_inner();
            Ok((rest.message().await?.unwrap_or_default(), rest))
        }
    };
    let (mut responses, mut failures) = (Vec::new(), Failures::default());
    let mut identities = BTreeSet::new();
    for (node, response) in ask_all(context, nodes, ask).await {
        match response {
            Ok((first, rest)) if identities.insert(first.identity.clone()) => {
                responses.push((node, first, rest));
            }
            Ok(_) => {}
            Err(error) => failures.add(&node, &error),
        }
    }
    Ok((responses, failures))
}

async fn relay(
    responses: Vec<Response>,
    mut warnings: Vec<String>,
    to: &mpsc::Sender<Result<FileBatch, Status>>,
) -> Result<(), Status> {
    for (node, first, mut rest) in responses {
        let mut next = Some(first);
        while let Some(mut batch) = next {
            batch.warnings.append(&mut warnings);
            for file in batch.files.iter_mut().chain(&mut batch.requested) {
                file.node.clone_from(&node);
            }
            if to.send(Ok(batch)).await.is_err() {
                return Ok(());
            }
            let broken =
                |error: Status| Status::unavailable(format!("{node}: {}", error.message()));
            next = rest.message().await.map_err(broken)?;
        }
    }
    Ok(())
}
