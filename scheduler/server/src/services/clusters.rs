//! `ClusterService`: clusters of workspaces.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trainyard_core::access::Need;
use trainyard_core::filter::Kind as FilterKind;
use trainyard_core::{ClustersQuery, MOST_QUEUED_JOBS, idle_gpus, job_limits};
use trainyard_grpc::cluster_service_server::ClusterService;
use trainyard_proto::v1::{
    Cluster, ClusterQueue, CreateClusterRequest, DeleteClusterRequest, DeleteClusterResponse,
    GetClusterQueueRequest, GetClusterRequest, ListClustersRequest, ListClustersResponse, Role,
    ShareClusterRequest, UpdateClusterRequest,
};
use trainyard_shared::names::{ClusterName, WorkspaceName};
use trainyard_shared::rpc::redact;
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_etag, check_request_id, child, list_parent, name, required};
use super::reply::respond;
use super::{resource, update_mask};
use crate::auth;
use crate::context::{Context, new_uid};
use crate::rpc::status;

/// What `UpdateCluster` can change.
const MUTABLE: [&str; 2] = ["scale_settings", "scheduling_policy"];
/// Most workspaces of one `ShareCluster`.
const MAX_WORKSPACES: usize = 1_000;

/// Implements `ClusterService`.
#[derive(Debug, Clone)]
pub struct Clusters(pub Arc<Context>);

/// Refuses a change of a cluster's guests unless the caller can speak for every workspace that it
/// affects. Either side can end a share.
fn check_consent(
    context: &Context,
    cluster: &ClusterName,
    add: &[String],
    remove: &[String],
) -> Result<(), Status> {
    let owns = |resource: &str| auth::require(context, Need::Role(Role::Owner), resource);
    let is_guest = |guest: &str| context.state().is_shared_with(cluster.as_str(), guest);
    let is_leaving = add.is_empty()
        && !remove.is_empty()
        && remove
            .iter()
            .all(|guest| is_guest(guest) && owns(guest).is_ok());
    if is_leaving {
        return Ok(());
    }
    owns(cluster.as_str())?;
    for guest in add {
        let exposes = context
            .state()
            .sharing_exposes_to_root(cluster.as_str(), guest);
        if exposes {
            let why = format!("jobs that run as root on {cluster} could read the files of {guest}");
            auth::require(context, Need::Role(Role::Operator), "")
                .map_err(|denied| status::because(&why, &denied))?;
        } else if !is_guest(guest) {
            let why = format!(
                "only an operator, or an owner of both workspaces, can share {cluster} with {guest}"
            );
            owns(guest).map_err(|denied| status::because(&why, &denied))?;
        }
    }
    Ok(())
}

#[tonic::async_trait]
impl ClusterService for Clusters {
    async fn create_cluster(
        &self,
        request: Request<CreateClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        let request = request.into_inner();
        let parent: WorkspaceName = name("parent", &request.parent)?;
        let name = child("cluster_id", ClusterName::new(&parent, &request.cluster_id))?;
        check_request_id(&request.request_id)?;
        let mut cluster = required("cluster", request.cluster)?;
        check(&name, &validate::cluster(&cluster))?;
        cluster.name = name.to_string();
        if let Some(why) = self.0.state().withheld_from_setup(&cluster) {
            return Err(status::invalid_field(
                "nodeSetup.setupTask.commandLine",
                &why,
            ));
        }
        cluster.uid = new_uid();
        let secrets = match &mut cluster.node_setup {
            Some(setup) => self.0.secrets.take(setup)?,
            None => Vec::new(),
        };
        let command = Kind::CreateCluster(store::CreateCluster {
            secrets,
            cluster: Some(cluster),
            request_id: request.request_id,
        });
        respond(self.0.create(command, request.validate_only).await?)
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        let (metadata, _, request) = request.into_parts();
        resource::get::<ClusterName, _>(&self.0, &metadata, &request.name, |state, name| {
            let mut cluster = state.cluster(name)?;
            auth::current_rights(&self.0, state).limit_cluster(&mut cluster);
            Some(cluster)
        })
        .await
    }

    async fn get_cluster_queue(
        &self,
        request: Request<GetClusterQueueRequest>,
    ) -> Result<Response<ClusterQueue>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let _: ClusterName = name("name", &request.name)?;
        if request.jobs.len() > MOST_QUEUED_JOBS {
            let message =
                format!("lists more than {MOST_QUEUED_JOBS} jobs; request fewer at a time");
            return Err(status::invalid_field("jobs", message));
        }
        let state = self.0.state();
        // Only the leader hears heartbeats.
        let unresponsive = self.0.unresponsive(&state);
        let now = self.0.clock.now();
        let mut queue = state
            .cluster_queue(&request, &unresponsive, &now)
            .ok_or_else(|| status::not_found(&request.name))?;
        auth::current_rights(&self.0, &state).hide_jobs(&mut queue);
        if !request.jobs.is_empty() {
            // An answer would confirm a guessed name.
            queue.jobs.retain(|queued| queued.job != redact::JOB);
        }
        Ok(Response::new(queue))
    }

    async fn list_clusters(
        &self,
        request: Request<ListClustersRequest>,
    ) -> Result<Response<ListClustersResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        list_parent(&request.parent)?;
        let query = ClustersQuery {
            parent: request.parent.clone(),
            include_shared: request.include_shared,
            filter: resource::filter(FilterKind::Cluster, &request.filter)?,
            order: resource::order(FilterKind::Cluster, &request.order_by)?,
        };
        let listing = resource::listing!("clusters", &request.parent, request, filtered);
        let page = resource::list(&self.0, &metadata, listing, |state, after, limit| {
            let mut listed = state.list_clusters(&query, after, limit, resource::SCAN_BUDGET);
            let rights = auth::current_rights(&self.0, state);
            listed
                .items
                .iter_mut()
                .for_each(|it| rights.limit_cluster(it));
            listed
        })
        .await?;
        Ok(Response::new(ListClustersResponse {
            clusters: page.items,
            next_page_token: page.next_page_token,
            revision: page.revision,
        }))
    }

    async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        let request = request.into_inner();
        let given = required("cluster", request.cluster)?;
        let name: ClusterName = name("cluster.name", &given.name)?;
        check_etag(&given.etag)?;
        let mask = request.update_mask.as_ref();
        let mutable = update_mask::with_newer(
            mask,
            &MUTABLE,
            &job_limits::PATHS,
            given.job_limits.is_some(),
        );
        let mutable = update_mask::with_newer(mask, &mutable, &idle_gpus::PATHS, false);
        let limits = given.job_limits.unwrap_or_default();
        let has_stalls = limits.stall_timeout.or(limits.stall_warning_time).is_some();
        let mutable = update_mask::with_newer(mask, &mutable, &job_limits::STALL_PATHS, has_stalls);
        let Some((paths, mask)) = update_mask::named(mask, &mutable) else {
            let stored = || self.0.state().cluster(&given.name);
            let update = |cluster, update_mask| {
                self.update_cluster(Request::new(UpdateClusterRequest {
                    cluster,
                    update_mask,
                }))
            };
            return update_mask::merge(
                (&given, &given.name, &given.etag),
                mask,
                &mutable,
                stored,
                update,
            )
            .await;
        };
        // An owner who could change the policy could exempt their own jobs.
        if idle_gpus::PATHS.iter().any(|path| paths.contains(path)) {
            auth::require(&self.0, Need::Role(Role::Operator), "")?;
        }
        let idle_policy = given.idle_gpu_policy.as_ref();
        // What the mask leaves out is not looked at, so it can be anything.
        let mut cluster = Cluster {
            name: given.name,
            etag: given.etag,
            idle_gpu_policy: idle_gpus::updated(None, idle_policy, |path| paths.contains(path)),
            job_limits: job_limits::updated(None, given.job_limits, |path| paths.contains(path)),
            ..Cluster::default()
        };
        if paths.contains("scale_settings") {
            let settings = required("cluster.scale_settings", given.scale_settings)?;
            cluster.scale_settings = Some(settings);
        }
        if paths.contains("scheduling_policy") {
            cluster.scheduling_policy = given.scheduling_policy;
        }
        check(&name, &validate::cluster(&cluster))?;
        let command = store::UpdateCluster {
            cluster: Some(cluster),
            update_mask: Some(mask),
        };
        respond(self.0.propose(Kind::UpdateCluster(command)).await?)
    }

    async fn share_cluster(
        &self,
        request: Request<ShareClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        let ShareClusterRequest {
            name: cluster,
            add,
            remove,
        } = request.into_inner();
        let parsed: ClusterName = name("name", &cluster)?;
        for (field, workspaces) in [("add", &add), ("remove", &remove)] {
            if workspaces.len() > MAX_WORKSPACES {
                let text =
                    format!("lists more than {MAX_WORKSPACES} workspaces; specify fewer at a time");
                return Err(status::invalid_field(field, text));
            }
            for workspace in workspaces {
                let _: WorkspaceName = name(field, workspace)?;
            }
        }
        check_consent(&self.0, &parsed, &add, &remove)?;
        let command = store::ShareCluster {
            name: cluster,
            add,
            remove,
        };
        let mut response: Response<Cluster> =
            respond(self.0.propose(Kind::ShareCluster(command)).await?)?;
        // The caller may be a guest that has just left.
        auth::current_rights(&self.0, &self.0.state()).limit_cluster(response.get_mut());
        Ok(response)
    }

    async fn delete_cluster(
        &self,
        request: Request<DeleteClusterRequest>,
    ) -> Result<Response<DeleteClusterResponse>, Status> {
        let request = request.into_inner();
        let command = store::Delete {
            name: request.name,
            etag: request.etag,
            force: request.force,
        };
        respond(resource::delete::<ClusterName>(&self.0, command, Kind::DeleteCluster).await?)
    }
}
