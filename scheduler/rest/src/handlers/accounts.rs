//! The storage accounts of a subscription: all accounts that bindings, clusters and jobs refer to.
//!
//! Batch AI's utilities resubmit a job by deleting it, looking up its accounts and creating it
//! again. If an account is missing from the list, the job is lost, so accounts stay listed after
//! their job is deleted.
//!
//! The list of accounts contains those named by:
//!
//! - bindings of the form `ACCOUNT/SHARE`;
//! - the clusters and the newest 1,000 jobs that the caller can read;
//! - jobs and clusters that the caller recently read or deleted through the same scheduler, until
//!   that scheduler restarts;
//! - jobs and clusters that a workspace owner deleted through the REST API. The workspace tag
//!   `batchai:storage-accounts` keeps the latest of these accounts.

use std::collections::BTreeSet;

use tonic::{Code, Status};
use trainyard_proto::v1::{ListJobsRequest, MountVolumes, Workspace};
use trainyard_shared::job::bindings;

use crate::context::recent::Topic;
use crate::error::ApiError;
use crate::grpc::kinds::{Clusters, Jobs, Kind, Workspaces, update_workspace};
use crate::grpc::kinds::{all, all_workspaces};
use crate::grpc::retry::with_retries;
use crate::request::ApiRequest;
use crate::wire::{ACCOUNTS_TAG, DEFAULT_ACCOUNT};

/// How many of the newest jobs are searched. Clients ask for the list once per mount, so it must
/// not cost a scan of all jobs.
const NEWEST_JOBS: u32 = 1000;
/// Longest value of a tag.
const MAX_TAG_BYTES: usize = 256;
/// Attempts to update a workspace that others update at the same time.
const UPDATE_ATTEMPTS: usize = 3;

/// The accounts of these mounts, as responses show them.
fn named(volumes: Option<&MountVolumes>) -> impl Iterator<Item = &str> {
    let accounts = volumes.into_iter().flat_map(|volumes| {
        let files = volumes.azure_file_shares.iter();
        let blobs = volumes.azure_blob_file_systems.iter();
        let files = files.filter_map(bindings::of_file_share);
        files.chain(blobs.map(bindings::of_container))
    });
    accounts.map(|(account, _)| match account {
        "" => DEFAULT_ACCOUNT,
        account => account,
    })
}

/// The accounts in a workspace's tag, newest first.
fn saved(workspace: &Workspace) -> impl Iterator<Item = &str> {
    let tag = workspace.tags.get(ACCOUNTS_TAG).map_or("", String::as_str);
    tag.split(',').filter(|account| !account.is_empty())
}

/// All accounts that the user may know of.
pub(crate) async fn list(req: &ApiRequest) -> Result<BTreeSet<String>, ApiError> {
    let newest_jobs = || async {
        let request = ListJobsRequest {
            parent: "workspaces/-/experiments/-".to_owned(),
            page_size: NEWEST_JOBS,
            order_by: "creation_time desc".to_owned(),
            ..ListJobsRequest::default()
        };
        req.user.calls().jobs().list_jobs(request).await
    };
    let workspaces = all_workspaces(&req.user).await?;
    let clusters = all::<Clusters>(&req.user, "workspaces/-").await?;
    let jobs = with_retries(newest_jobs).await?.jobs;
    let recent = req.context.recent.keys(req.user.name(), Topic::Account);

    let bindings = workspaces.iter().flat_map(|w| &w.storage_bindings);
    let bindings = req.context.settings.shares.iter().chain(bindings);
    let accounts = bindings
        .filter_map(|binding| Some(binding.share.split_once('/')?.0))
        .chain(workspaces.iter().flat_map(saved))
        .chain(clusters.iter().map(Clusters::volumes).flat_map(named))
        .chain(jobs.iter().map(Jobs::volumes).flat_map(named));
    Ok(accounts.map(str::to_owned).chain(recent).collect())
}

/// Keeps the accounts of a resource that the user has read in this scheduler's list, regardless of
/// its age or later deletion.
pub(crate) fn remember<K: Kind>(req: &ApiRequest, message: &K::Message) {
    let recent = &req.context.recent;
    for account in named(K::volumes(message)) {
        recent.set(req.user.name(), Topic::Account, account, "");
    }
}

/// Saves the accounts of a resource that is about to be deleted in a tag of its workspace, where
/// every scheduler finds them.
///
/// Only owners may update a workspace. A failure does not prevent the deletion: [`remember`] still
/// covers this scheduler.
pub(crate) async fn save<K: Kind>(req: &ApiRequest, message: &K::Message) {
    let accounts: BTreeSet<&str> = named(K::volumes(message)).collect();
    let id = K::metadata(message)
        .name
        .split('/')
        .nth(1)
        .unwrap_or_default();
    if accounts.is_empty() {
        return;
    }
    for _ in 0..UPDATE_ATTEMPTS {
        match add_to_tag(req, format!("workspaces/{id}"), &accounts).await {
            Ok(()) => return,
            Err(status) => tracing::debug!(%status, "cannot save storage accounts in {id}"),
        }
    }
}

async fn add_to_tag(
    req: &ApiRequest,
    name: String,
    accounts: &BTreeSet<&str>,
) -> Result<(), Status> {
    let (recent, user) = (&req.context.recent, req.user.name());
    let mut workspace = with_retries(|| Workspaces::get(req.user.calls(), name.clone())).await?;
    let uid = workspace.uid.clone();
    // Otherwise each deletion would add a denied call to the audit trail.
    if recent.get(user, Topic::ReadOnlyWorkspace, &uid).is_some() {
        return Ok(());
    }
    let Some(tag) = extended_tag(&workspace, accounts) else {
        return Ok(());
    };
    workspace.tags.insert(ACCOUNTS_TAG.to_owned(), tag);
    // The etag in it protects concurrent changes of other tags.
    match update_workspace(&req.user, workspace, "tags").await {
        Err(status) if status.code() == Code::PermissionDenied => {
            recent.set(user, Topic::ReadOnlyWorkspace, &uid, "");
            Ok(())
        }
        result => result.map(drop),
    }
}

/// The tag with these accounts first, and as many older ones as fit. `None`: no update is needed.
fn extended_tag(workspace: &Workspace, accounts: &BTreeSet<&str>) -> Option<String> {
    let new = accounts.iter().copied();
    let new = new.filter(|account| !account.contains(',') && account.len() <= MAX_TAG_BYTES);
    let mut kept: Vec<&str> = new.collect();
    if kept
        .iter()
        .all(|new| saved(workspace).any(|old| old == *new))
    {
        return None;
    }
    kept.extend(saved(workspace).filter(|old| !accounts.contains(old)));
    while kept.join(",").len() > MAX_TAG_BYTES {
        kept.pop();
    }
    Some(kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_tag_drops_its_oldest_account() {
        let long = "x".repeat(MAX_TAG_BYTES - 4);
        let workspace = Workspace {
            tags: [(ACCOUNTS_TAG.to_owned(), format!("a,b,{long}"))].into(),
            ..Workspace::default()
        };
        assert_eq!(extended_tag(&workspace, &["b", "c,d"].into()), None);
        let tag = extended_tag(&workspace, &["b", "c"].into());
        assert_eq!(tag.unwrap(), "b,c,a");
    }
}
