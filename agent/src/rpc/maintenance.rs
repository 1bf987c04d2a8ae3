//! `NodeMaintenanceService`: reboots, GPU resets, checks of images, and the removal of unused
//! images and of deleted jobs' files, for the schedulers only.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use trainyard_grpc::node_maintenance_service_server::NodeMaintenanceService;
use trainyard_proto::v1::{
    CheckImageHereRequest, CheckImageHereResponse, PlanRebootHereRequest, PlanRebootHereResponse,
    RebootHereRequest, RebootHereResponse, RemoveImagesHereRequest, RemoveImagesHereResponse,
    RemoveJobFilesHereRequest, RemoveJobFilesHereResponse, RepairHereRequest, RepairHereResponse,
};

use crate::config::Config;
use crate::container;
use crate::node::host::Host;
use crate::node::reboot::Reboots;
use crate::node::repair::Repairs;
use crate::os::clock;
use crate::rpc::callers::admit_member;
use crate::storage::kept::KeptChange;

const SERVICE: &str = "NodeMaintenanceService";
const DAY_S: u64 = 86_400;
/// How long the name of a scheduler may take to resolve.
const RESOLVE_MAX: Duration = Duration::from_secs(4);
/// Time between two checks whether the supervisor has started a removal.
const POLL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Maintenance {
    host: Arc<Host>,
    cluster_id: String,
    reboots: Reboots,
    repairs: Repairs,
    image_keep_days: u32,
}

impl Maintenance {
    pub(crate) fn new(host: &Arc<Host>, cluster_id: String, config: &Config) -> Self {
        Self {
            host: Arc::clone(host),
            cluster_id,
            reboots: Reboots::new(Arc::clone(host), config.checks.clone()),
            repairs: Repairs::new(Arc::clone(host)),
            image_keep_days: config.image_keep_days,
        }
    }
}

#[tonic::async_trait]
impl NodeMaintenanceService for Maintenance {
    async fn plan_reboot_here(
        &self,
        request: Request<PlanRebootHereRequest>,
    ) -> Result<Response<PlanRebootHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let mut schedulers = Vec::new();
        for (id, address) in request.into_inner().schedulers {
            let found = tokio::time::timeout(RESOLVE_MAX, tokio::net::lookup_host(address)).await;
            let found =
                found.map_err(|_| Status::unavailable("a name does not resolve in time"))?;
            // The name of this host always resolves here.
            if found.is_ok_and(|mut addresses| addresses.any(is_local)) {
                schedulers.push(id);
            }
        }
        Ok(Response::new(PlanRebootHereResponse {
            has_command: !self.host.hooks.config().reboot.is_empty(),
            schedulers,
        }))
    }

    async fn reboot_here(
        &self,
        request: Request<RebootHereRequest>,
    ) -> Result<Response<RebootHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        Ok(Response::new(self.reboots.obey(request.get_ref()).await))
    }

    async fn repair_here(
        &self,
        request: Request<RepairHereRequest>,
    ) -> Result<Response<RepairHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let response = self.repairs.obey(request.into_inner()).await;
        let response =
            response.ok_or_else(|| Status::unavailable("the GPU driver has not responded yet"))?;
        Ok(Response::new(response))
    }

    async fn check_image_here(
        &self,
        request: Request<CheckImageHereRequest>,
    ) -> Result<Response<CheckImageHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let (runtime, allowed) = (&self.host.containers, &self.host.allowed_registries);
        let refusal = container::refusal(runtime.as_ref(), allowed.as_deref(), request.get_ref());
        let refusal = refusal.await.unwrap_or_default();
        Ok(Response::new(CheckImageHereResponse { refusal }))
    }

    async fn remove_job_files_here(
        &self,
        request: Request<RemoveJobFilesHereRequest>,
    ) -> Result<Response<RemoveJobFilesHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let (request, host) = (request.into_inner(), &self.host);
        let mut kept = RemoveJobFilesHereResponse::default();
        for uid in BTreeSet::from_iter(&request.uids) {
            for (key, files) in host.observed.files_of_job(uid) {
                kept.files += files.left_bytes.map_or(0, |_| files.left_files);
                kept.bytes += files.left_bytes.unwrap_or(0);
                if !request.measure {
                    host.kept.tell(KeptChange::Deleted(key));
                }
            }
        }
        if !request.measure {
            let is_own = |change: &KeptChange| request.uids.contains(&change.key().uid);
            while host.kept.changes.borrow().iter().any(is_own) {
                tokio::time::sleep(POLL).await;
            }
            drop(host.kept.removal.lock().await);
        }
        Ok(Response::new(kept))
    }

    async fn remove_images_here(
        &self,
        request: Request<RemoveImagesHereRequest>,
    ) -> Result<Response<RemoveImagesHereResponse>, Status> {
        admit_member(&request, &self.cluster_id, SERVICE)?;
        let request = request.into_inner();
        let mut removed = Vec::new();
        if let Some(runtime) = self
            .host
            .containers
            .as_ref()
            .filter(|_| self.image_keep_days > 0)
        {
            // The earlier of two clocks, so that one clock that is ahead removes nothing early.
            let agreed_s = request.time.and_then(|it| u64::try_from(it.seconds).ok());
            let now_s = agreed_s.unwrap_or(0).min(clock::unix_ms() / 1_000);
            let before_s = now_s.saturating_sub(u64::from(self.image_keep_days) * DAY_S);
            removed = runtime.remove_unused(&request.needed, before_s).await;
        }
        Ok(Response::new(RemoveImagesHereResponse { removed }))
    }
}

/// Whether the address is one of this host: the kernel then uses it as its own source address. No
/// packet is sent.
fn is_local(address: SocketAddr) -> bool {
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });
    address.ip().is_loopback() || source.is_ok_and(|source| source.ip() == address.ip())
}
