//! `NodeService`: the hosts that run agents, and the classes of their hardware.

use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use trainyard_core::filter::Kind as FilterKind;
use trainyard_core::{NodesQuery, Refusal, State, remarks};
use trainyard_grpc::node_service_server::NodeService;
use trainyard_proto::v1::{
    CancelRebootsRequest, CancelRebootsResponse, ChangeImpact, ChangeNodeHardwareRequest,
    CreateNodeClassRequest, DeleteNodeClassRequest, DeleteNodeRequest, GetNodeClassRequest,
    GetNodeRequest, GetSitePauseRequest, GetSitePauseResponse, HardwareAction,
    ListNodeClassesRequest, ListNodeClassesResponse, ListNodeMetricsRequest,
    ListNodeMetricsResponse, ListNodesRequest, ListNodesResponse, MarkNodeLostRequest, Node,
    NodeClass, PauseSiteRequest, PreviewChangeRequest, RebootNodesRequest, RebootNodesResponse,
    ReserveNodeRequest, ResumeSiteRequest, ResumeSiteResponse, RetryNodeRequest, SitePause,
    TestNodesRequest, UnreserveNodeRequest,
};
use trainyard_shared::names::{NodeClassName, NodeName, WorkspaceName};
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_request_id, child, name, required};
use super::reply::respond;
use super::{node_metrics, node_tests, preview, reboots, resource};
use crate::auth;
use crate::context::Context;
use crate::peers;
use crate::router::client_name;
use crate::rpc::status;

/// Longest reason of a reservation.
const MAX_REASON_BYTES: usize = 1_000;
/// Most GPUs in one request, and the longest name of one.
const MAX_GPUS: usize = 256;
const MAX_GPU_NAME_BYTES: usize = 128;
/// Longest relative deadline of a reservation.
const MAX_DEADLINE_S: i64 = 3_653 * 86_400;

/// Implements `NodeService`.
#[derive(Debug, Clone)]
pub struct Nodes(pub Arc<Context>);

/// The command for a reservation that the user `by` asks for.
pub(super) async fn reservation(
    context: &Arc<Context>,
    by: String,
    request: ReserveNodeRequest,
) -> Result<store::ReserveNode, Status> {
    let mut reservation = required("reservation", request.reservation)?;
    if !reservation.workspace.is_empty() {
        let _: WorkspaceName = name("reservation.workspace", &reservation.workspace)?;
    }
    if reservation.reason.len() > MAX_REASON_BYTES {
        let text = format!("must be at most {MAX_REASON_BYTES} bytes; use one sentence");
        return Err(status::invalid_field("reservation.reason", text));
    }
    if let Some(after) = request.deadline_after {
        if !(0..=MAX_DEADLINE_S).contains(&after.seconds) {
            let text = "must be between zero and ten years";
            return Err(status::invalid_field("deadline_after", text));
        }
        let mut deadline = peers::majority_time(context).await;
        deadline.seconds = deadline.seconds.saturating_add(after.seconds);
        reservation.deadline = Some(deadline);
    }
    reservation.user = by;
    Ok(store::ReserveNode {
        node: request.name,
        reservation: Some(reservation),
        clear_deadline: request.clear_deadline,
    })
}

impl Nodes {
    /// Adds what only the leader knows, which a stale answer of another member lacks, and removes
    /// what the caller may not see.
    fn annotate(&self, nodes: &mut [Node]) {
        let leadership = self.0.leadership.borrow().clone();
        let now = self.0.clock.now();
        let state = self.0.state();
        let rights = auth::current_rights(&self.0, &state);
        for node in nodes {
            if let Some(leadership) = &leadership
                && let Some(remark) = leadership.remark(&state, &node.name)
            {
                remarks::annotate(node, &remark, &now);
            }
            rights.limit_node(node);
        }
    }
}

#[tonic::async_trait]
impl NodeService for Nodes {
    async fn get_node(&self, request: Request<GetNodeRequest>) -> Result<Response<Node>, Status> {
        let (metadata, _, request) = request.into_parts();
        let mut node =
            resource::get::<NodeName, _>(&self.0, &metadata, &request.name, State::node).await?;
        self.annotate(std::slice::from_mut(node.get_mut()));
        Ok(node)
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let query = NodesQuery {
            filter: resource::filter(FilterKind::Node, &request.filter)?,
            order: resource::order(FilterKind::Node, &request.order_by)?,
        };
        let listing = resource::listing!("nodes", "", request, filtered);
        let mut page = resource::list(&self.0, &metadata, listing, |state, after, limit| {
            state.list_nodes(&query, after, limit, resource::SCAN_BUDGET)
        })
        .await?;
        self.annotate(&mut page.items);
        Ok(Response::new(ListNodesResponse {
            nodes: page.items,
            next_page_token: page.next_page_token,
            revision: page.revision,
        }))
    }

    async fn delete_node(
        &self,
        request: Request<DeleteNodeRequest>,
    ) -> Result<Response<()>, Status> {
        let command = resource::deletion(request.into_inner().name, String::new());
        resource::delete::<NodeName>(&self.0, command, Kind::DeleteNode).await?;
        Ok(Response::new(()))
    }

    async fn retry_node(
        &self,
        request: Request<RetryNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let request = request.into_inner();
        let _: NodeName = name("name", &request.name)?;
        let command = store::RetryNode { name: request.name };
        respond(self.0.propose(Kind::RetryNode(command)).await?)
    }

    async fn change_node_hardware(
        &self,
        request: Request<ChangeNodeHardwareRequest>,
    ) -> Result<Response<Node>, Status> {
        let request = request.into_inner();
        let _: NodeName = name("name", &request.name)?;
        let counts = match request.action() {
            HardwareAction::Unspecified => {
                return Err(status::invalid_field("action", "is missing"));
            }
            HardwareAction::DrainGpus | HardwareAction::UndrainGpus => 1..=MAX_GPUS,
            HardwareAction::Accept => 0..=0,
        };
        let is_name = |gpu: &String| (1..=MAX_GPU_NAME_BYTES).contains(&gpu.len());
        if !counts.contains(&request.gpus.len()) || !request.gpus.iter().all(is_name) {
            let text = format!(
                "must have 1 to {MAX_GPUS} indexes or UUIDs for a drain or an undrain, and none otherwise"
            );
            return Err(status::invalid_field("gpus", text));
        }
        if request.reason.len() > MAX_REASON_BYTES {
            let text = format!("must be at most {MAX_REASON_BYTES} bytes; use one sentence");
            return Err(status::invalid_field("reason", text));
        }
        let command = store::ChangeNodeHardware {
            name: request.name,
            action: request.action,
            gpus: request.gpus,
            reason: request.reason,
        };
        respond(self.0.propose(Kind::ChangeNodeHardware(command)).await?)
    }

    async fn reboot_nodes(
        &self,
        request: Request<RebootNodesRequest>,
    ) -> Result<Response<RebootNodesResponse>, Status> {
        let started = reboots::start(&self.0, request.into_inner()).await;
        started.map(Response::new)
    }

    async fn cancel_reboots(
        &self,
        request: Request<CancelRebootsRequest>,
    ) -> Result<Response<CancelRebootsResponse>, Status> {
        let cancelled = reboots::cancel(&self.0, request.into_inner()).await;
        cancelled.map(Response::new)
    }

    async fn pause_site(
        &self,
        request: Request<PauseSiteRequest>,
    ) -> Result<Response<SitePause>, Status> {
        self.0
            .propose(Kind::PauseSite(request.into_inner()))
            .await?;
        let pause = self.0.state().pause().cloned();
        Ok(Response::new(pause.unwrap_or_default()))
    }

    async fn resume_site(
        &self,
        request: Request<ResumeSiteRequest>,
    ) -> Result<Response<ResumeSiteResponse>, Status> {
        let reply = self
            .0
            .propose(Kind::ResumeSite(request.into_inner()))
            .await?;
        let was_paused = reply == trainyard_core::Reply::Count(1);
        let stopped_jobs = self.0.leading()?.spared.stop();
        Ok(Response::new(ResumeSiteResponse {
            was_paused,
            stopped_jobs,
        }))
    }

    async fn get_site_pause(
        &self,
        request: Request<GetSitePauseRequest>,
    ) -> Result<Response<GetSitePauseResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let pause = self.0.state().pause().cloned();
        Ok(Response::new(GetSitePauseResponse { pause }))
    }

    type TestNodesStream = node_tests::TestStream;

    async fn test_nodes(
        &self,
        request: Request<TestNodesRequest>,
    ) -> Result<Response<Self::TestNodesStream>, Status> {
        self.0.catch_up(&MetadataMap::new()).await?;
        node_tests::start(&self.0, request.into_inner()).map(Response::new)
    }

    async fn reserve_node(
        &self,
        request: Request<ReserveNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let by = client_name(&request);
        let request = request.into_inner();
        let _: NodeName = name("name", &request.name)?;
        let command = reservation(&self.0, by, request).await?;
        respond(self.0.propose(Kind::ReserveNode(command)).await?)
    }

    async fn preview_change(
        &self,
        request: Request<PreviewChangeRequest>,
    ) -> Result<Response<ChangeImpact>, Status> {
        preview::run(&self.0, request).await.map(Response::new)
    }

    async fn unreserve_node(
        &self,
        request: Request<UnreserveNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        let request = request.into_inner();
        let _: NodeName = name("name", &request.name)?;
        let command = store::UnreserveNode {
            node: request.name,
            start_time: request.start_time,
        };
        respond(self.0.propose(Kind::UnreserveNode(command)).await?)
    }

    async fn mark_node_lost(
        &self,
        request: Request<MarkNodeLostRequest>,
    ) -> Result<Response<Node>, Status> {
        let by = client_name(&request);
        let name = request.into_inner().name;
        let _: NodeName = super::fields::name("name", &name)?;
        let leadership = self.0.leading()?;
        // A leader that others have replaced does not know who answers them.
        self.0.catch_up(&MetadataMap::new()).await?;
        let lost = leadership
            .write_off(&self.0.state(), &name)
            .map_err(|heard| {
                let message = format!(
                    "{name} is not lost: {heard}, and its tasks may be running; stop the host, or wait until `trainyard node list` \
                     shows that its agent does not respond"
                );
                status::refusal(&Refusal::precondition(&name, message))
            })?;
        if let Some(lost) = lost {
            tracing::warn!(node = name, by, "node lost: a user marked it as lost");
            let nodes = vec![lost];
            self.0
                .propose(Kind::MarkNodesLost(store::MarkNodesLost { nodes }))
                .await?;
        }
        let node = self.0.state().node(&name);
        let node = node.ok_or_else(|| status::not_found(&name))?;
        if trainyard_core::lease::is_live(&node) {
            let message = format!("{name} is not lost: its agent has just connected");
            return Err(status::refusal(&Refusal::precondition(&name, message)));
        }
        Ok(Response::new(node))
    }

    async fn list_node_metrics(
        &self,
        request: Request<ListNodeMetricsRequest>,
    ) -> Result<Response<ListNodeMetricsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        node_metrics::list(&self.0, &request)
            .await
            .map(Response::new)
    }

    async fn get_node_class(
        &self,
        request: Request<GetNodeClassRequest>,
    ) -> Result<Response<NodeClass>, Status> {
        let (metadata, _, request) = request.into_parts();
        resource::get::<NodeClassName, _>(&self.0, &metadata, &request.name, State::node_class)
            .await
    }

    async fn list_node_classes(
        &self,
        request: Request<ListNodeClassesRequest>,
    ) -> Result<Response<ListNodeClassesResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = resource::listing!("nodeClasses", "", request);
        let page = resource::list_by_name(&self.0, &metadata, listing, State::node_classes).await?;
        Ok(Response::new(ListNodeClassesResponse {
            node_classes: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    async fn create_node_class(
        &self,
        request: Request<CreateNodeClassRequest>,
    ) -> Result<Response<NodeClass>, Status> {
        let request = request.into_inner();
        let name = child("node_class_id", NodeClassName::new(&request.node_class_id))?;
        check_request_id(&request.request_id)?;
        let mut class = required("node_class", request.node_class)?;
        check(&name, &validate::node_class(&class))?;
        class.name = name.to_string();
        let command = store::CreateNodeClass {
            node_class: Some(class),
            request_id: request.request_id,
        };
        respond(self.0.propose(Kind::CreateNodeClass(command)).await?)
    }

    async fn delete_node_class(
        &self,
        request: Request<DeleteNodeClassRequest>,
    ) -> Result<Response<()>, Status> {
        let command = resource::deletion(request.into_inner().name, String::new());
        resource::delete::<NodeClassName>(&self.0, command, Kind::DeleteNodeClass).await?;
        Ok(Response::new(()))
    }
}
