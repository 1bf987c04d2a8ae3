//! `NodeService.PreviewChange`: builds the commands of an operator's change, and applies them to a
//! copy of the state.

use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use trainyard_proto::v1::{ChangeImpact, PreviewChangeRequest};
use trainyard_shared::limits::MAX_NODES;
use trainyard_shared::names::{NodeName, QuotaName};
use trainyard_shared::validate;
use trainyard_store::v1::{UpdateQuota, command::Kind};

use super::fields::{check, name, required};
use super::{nodes, resource};
use crate::context::Context;
use crate::router::client_name;
use crate::rpc::status;

pub(super) async fn run(
    context: &Arc<Context>,
    request: Request<PreviewChangeRequest>,
) -> Result<ChangeImpact, Status> {
    let by = client_name(&request);
    let request = request.into_inner();
    if request.nodes.len() > MAX_NODES as usize {
        let text = format!("lists more than {MAX_NODES} nodes; preview fewer at a time");
        return Err(status::invalid_field("nodes", text));
    }
    let mut kinds = Vec::new();
    let reservation = match request.reserve {
        Some(reserve) => Some(nodes::reservation(context, by, reserve).await?),
        None => None,
    };
    for node in request.nodes {
        let _: NodeName = name("nodes", &node)?;
        kinds.extend(reservation.clone().map(|mut command| {
            command.node.clone_from(&node);
            Kind::ReserveNode(command)
        }));
        if request.delete {
            kinds.push(Kind::DeleteNode(resource::deletion(node, String::new())));
        }
    }
    if let Some(update) = request.update_quota {
        let quota = required("update_quota.quota", update.quota)?;
        let name: QuotaName = name("update_quota.quota.name", &quota.name)?;
        check(&name, &validate::quota(&quota))?;
        kinds.push(Kind::UpdateQuota(UpdateQuota {
            quota: Some(quota),
            update_mask: update.update_mask,
        }));
    }
    context.catch_up(&MetadataMap::new()).await?;
    let commands = Vec::from_iter(kinds.into_iter().map(|kind| context.command(kind)));
    let context = Arc::clone(context);
    let impact = tokio::task::spawn_blocking(move || {
        // The log must not wait while all jobs are read.
        let state = context.state().clone();
        state.impact(&commands, &context.clock.now())
    });
    impact.await.map_err(|_| status::stopping())
}
