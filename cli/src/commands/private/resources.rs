//! The requests that fit a private site's nodes, cluster and jobs to its current allocation.

use std::time::{Duration, Instant};

use tonic::{Code, Status};
use trainyard_proto::v1::storage_binding::Target;
use trainyard_proto::v1::{
    Job, ManualScaleSettings, NodeReservation, ReserveNodeRequest, ScaleSettings, StorageBinding,
    Workspace,
};

use super::site_dir::SiteDir;
use crate::api::{Api, Query};

/// The class of all nodes, so that the cluster takes whatever hardware the next allocation has.
pub(super) const NODE_CLASS: &str = "allocated";
const DEFAULT: &str = "default";
const WORKSPACE: &str = "workspaces/default";
/// Longest wait for the scheduler to miss an agent.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Removes a node whose Slurm step has ended. Its jobs are queued again, and keep their retries.
pub(super) async fn remove_node(api: &Api, name: &str) -> Result<(), Status> {
    let started = Instant::now();
    loop {
        match api.mark_node_lost(name).await {
            Ok(_) => {
                return except(Code::NotFound, api.delete_node(name).await);
            }
            Err(status)
                if status.code() == Code::FailedPrecondition && started.elapsed() < SILENCE_MAX =>
            {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            failed => return except(Code::NotFound, failed),
        }
    }
}

/// Creates the workspace and the cluster if they are missing, and gives the cluster all nodes.
pub(super) async fn fit_cluster(api: &Api, site: &SiteDir, nodes: usize) -> Result<(), Status> {
    let storage = StorageBinding {
        share: "files".to_owned(),
        target: Some(Target::HostPath(site.storage().display().to_string())),
    };
    let workspace = Workspace {
        storage_bindings: vec![storage],
        ..Workspace::default()
    };
    let created = api.add_workspace(DEFAULT, workspace).await;
    except(Code::AlreadyExists, created)?;
    let manual = ManualScaleSettings {
        target_node_count: u32::try_from(nodes).unwrap_or(u32::MAX),
        ..ManualScaleSettings::default()
    };
    let scale = ScaleSettings {
        manual: Some(manual),
        auto_scale: None,
    };
    let created = api.add_cluster(WORKSPACE, DEFAULT, scale).await;
    except(Code::AlreadyExists, created)?;
    let name = format!("{WORKSPACE}/clusters/{DEFAULT}");
    api.scale_cluster(&name, scale).await.map(drop)
}

/// Lets no job start, and has the running ones stopped and queued again after `stop_s` seconds.
pub(super) async fn drain(api: &Api, reason: &str, stop_s: u64) -> Result<(), Status> {
    for node in api.all_nodes("").await? {
        let request = ReserveNodeRequest {
            name: node.name,
            reservation: Some(NodeReservation {
                reason: reason.to_owned(),
                ..NodeReservation::default()
            }),
            deadline_after: Duration::from_secs(stop_s.max(1)).try_into().ok(),
            clear_deadline: false,
        };
        except(Code::NotFound, api.reserve_node(request).await)?;
    }
    Ok(())
}

/// The jobs of all workspaces that are in this state.
pub(super) async fn jobs(api: &Api, state: &str) -> Result<Vec<Job>, Status> {
    let query = Query {
        parent: "workspaces/-/experiments/-".to_owned(),
        filter: format!("state = {state}"),
        ..Query::default()
    };
    Ok(api.query_jobs(&query).await?.jobs)
}

fn except<T>(harmless: Code, result: Result<T, Status>) -> Result<(), Status> {
    match result {
        Err(status) if status.code() != harmless => Err(status),
        _ => Ok(()),
    }
}
