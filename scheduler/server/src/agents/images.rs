//! Asks the nodes of a new job whether they would refuse its image.
//!
//! Only a node knows that, because an image that was loaded on it needs no allowed registry.

use std::time::Duration;

use trainyard_grpc::node_maintenance_service_client::NodeMaintenanceServiceClient;
use trainyard_proto::v1::{CheckImageHereRequest, JobSpec, image_binding::Target};
use trainyard_shared::job::bindings::bind_image;
use trainyard_shared::names::{WorkspaceName, last_segment};

use super::fanout::ask_all;
use crate::context::Context;

/// How long a submission may be delayed.
const WAIT: Duration = Duration::from_secs(3);

/// Why no node can run the image. A node that is silent or powered off may accept it.
pub(crate) async fn refusal(
    context: &Context,
    workspace: &WorkspaceName,
    spec: &JobSpec,
    image: &str,
) -> Option<String> {
    let (request, mut nodes) = {
        let state = context.state();
        let found = state.workspace(workspace.as_str())?;
        let (image, is_bound) = match bind_image(found, image).and_then(|it| it.target.as_ref()) {
            Some(Target::Host(_)) => return None,
            Some(Target::OtherImage(other)) => (other.clone(), true),
            None => (image.to_owned(), false),
        };
        let nodes = state.eligible_nodes(workspace, spec);
        (CheckImageHereRequest { image, is_bound }, nodes)
    };
    // It would only delay the same result.
    let leadership = context.leading().ok()?;
    if (nodes.iter()).any(|(node, _)| !leadership.is_connected(node)) {
        return None;
    }
    let ask = |channel| {
        let request = request.clone();
        async move {
            let mut agent = NodeMaintenanceServiceClient::new(channel);
            Ok(agent.check_image_here(request).await?.into_inner().refusal)
        }
    };
    let asking = async {
        // Nearly always, the first node accepts.
        let others = nodes.split_off(nodes.len().min(1));
        let mut first = None;
        for group in [nodes, others] {
            for (node, answer) in ask_all(context, group, ask).await {
                let why = answer.ok().filter(|why| !why.is_empty())?;
                first.get_or_insert((node, why));
            }
        }
        first
    };
    let (node, why) = tokio::time::timeout(WAIT, asking).await.ok()??;
    let node = last_segment(&node);
    Some(format!(
        "every node that could run the job refuses the image; {node} says: {why}"
    ))
}
