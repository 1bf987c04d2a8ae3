//! `SlurmSiteService`: accounts, partitions and aliases for Slurm's commands, limited to what the
//! caller can read.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trainyard_core::{WithNodes, remarks};
use trainyard_grpc::slurm_site_service_server::SlurmSiteService;
use trainyard_proto::v1::{
    GetSlurmConfigRequest, ListPartitionsRequest, ListPartitionsResponse, Node, SlurmConfig,
    UpdateSlurmConfigRequest,
};
use trainyard_shared::validate;
use trainyard_store::v1::command::Kind;

use super::fields::check;
use crate::auth;
use crate::context::Context;
use crate::router::client_name;

/// Implements `SlurmSiteService`.
#[derive(Debug, Clone)]
pub struct SlurmSite(pub Arc<Context>);

#[tonic::async_trait]
impl SlurmSiteService for SlurmSite {
    async fn get_slurm_config(
        &self,
        request: Request<GetSlurmConfigRequest>,
    ) -> Result<Response<SlurmConfig>, Status> {
        self.0.catch_up(request.metadata()).await?;
        Ok(Response::new(self.0.state().slurm_config()))
    }

    async fn update_slurm_config(
        &self,
        request: Request<UpdateSlurmConfigRequest>,
    ) -> Result<Response<SlurmConfig>, Status> {
        let config = request.into_inner().config.unwrap_or_default();
        check(&"slurm", &validate::slurm_config(&config))?;
        self.0
            .propose(Kind::UpdateSlurmConfig(config.clone()))
            .await?;
        Ok(Response::new(config))
    }

    async fn list_partitions(
        &self,
        request: Request<ListPartitionsRequest>,
    ) -> Result<Response<ListPartitionsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let leadership = self.0.leadership.borrow().clone();
        let (now, state) = (self.0.clock.now(), self.0.state());
        let annotate = |node: &mut Node| {
            if let Some(leadership) = &leadership
                && let Some(remark) = leadership.remark(&state, &node.name)
            {
                remarks::annotate(node, &remark, &now);
            }
        };
        let with_nodes = WithNodes {
            now,
            annotate: &annotate,
        };
        let rights = auth::current_rights(&self.0, &state);
        Ok(Response::new(ListPartitionsResponse {
            user: client_name(&request),
            ..state.partitions(rights, request.get_ref().with_nodes.then_some(with_nodes))
        }))
    }
}
