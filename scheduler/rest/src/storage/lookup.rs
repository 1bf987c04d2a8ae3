//! Finds the storage that a share or container name is bound to. The URL names no workspace, so the
//! bindings of all workspaces that the user can read are searched, starting with those that match
//! the site's settings.
//!
//! Programs may upload files before they create a workspace. Until then, the site's bindings are
//! reached through a dedicated workspace.

use tonic::{Code, Status};
use trainyard_http::User;
use trainyard_proto::v1::{CreateWorkspaceRequest, StorageBinding, Workspace};
use trainyard_shared::job::bindings;

use super::client::Storage;
use super::request::FileRequest;
use crate::context::Context;
use crate::error::ApiError;
use crate::grpc::kinds::{Kind as _, Workspaces};
use crate::grpc::kinds::{all_workspaces, update_workspace};
use crate::grpc::retry::with_retries;
use crate::handlers::providers::STORAGE_GROUP;
use crate::wire::GROUP_TAG;

/// How many workspaces are tried for one storage. The user's rights may differ between them.
const TRIES: usize = 10;
/// The workspace for files that are uploaded before any other workspace exists.
const UPLOADS: &str = "uploads";

pub(super) async fn find(
    context: &Context,
    user: User,
    req: &FileRequest,
) -> Result<Storage, ApiError> {
    let workspaces = all_workspaces(&user).await?;
    let site = context.settings.furnish(Workspace::default());
    let site = bindings::bind(&site, &req.account, &req.share);
    let bound = match choose(&workspaces, site, req) {
        Err(error) if site.is_some() && error.is_not_found() => {
            if req.is_about_the_name() {
                Vec::new()
            } else {
                let Ok(made) = uploads(context, &user).await else {
                    return Err(error);
                };
                choose(&[made], site, req)?
            }
        }
        bound => bound?,
    };
    Ok(Storage::new(user, bound))
}

/// Finds or creates the upload workspace. Creating it needs the right to create workspaces.
async fn uploads(context: &Context, user: &User) -> Result<Workspace, Status> {
    let wanted = context.settings.furnish(Workspace {
        tags: [(GROUP_TAG.to_owned(), STORAGE_GROUP.to_owned())].into(),
        ..Workspace::default()
    });
    let create = || async {
        let request = CreateWorkspaceRequest {
            workspace_id: UPLOADS.to_owned(),
            workspace: Some(wanted.clone()),
            ..CreateWorkspaceRequest::default()
        };
        user.calls().workspaces().create_workspace(request).await
    };
    match with_retries(create).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let name = format!("workspaces/{UPLOADS}");
            let there = with_retries(|| Workspaces::get(user.calls(), name.clone())).await?;
            follow(user, there, &wanted).await
        }
        made => made,
    }
}

/// Adds to the upload workspace the bindings that the site has gained since its creation.
async fn follow(user: &User, there: Workspace, wanted: &Workspace) -> Result<Workspace, Status> {
    let new = missing(&there, wanted);
    // Another request was faster, or the workspace was created for another purpose.
    if new.is_empty() || there.tags.get(GROUP_TAG) != wanted.tags.get(GROUP_TAG) {
        return Ok(there);
    }
    let workspace = Workspace {
        name: there.name,
        storage_bindings: there.storage_bindings.into_iter().chain(new).collect(),
        ..Workspace::default()
    };
    update_workspace(user, workspace, "storage_bindings").await
}

/// Bindings whose names this workspace does not have.
fn missing(there: &Workspace, wanted: &Workspace) -> Vec<StorageBinding> {
    let own = &there.storage_bindings;
    let new = wanted.storage_bindings.iter();
    new.filter(|new| own.iter().all(|own| own.share != new.share))
        .cloned()
        .collect()
}

/// Workspaces that bind the name, and the names of their bindings.
fn choose(
    workspaces: &[Workspace],
    site: Option<&StorageBinding>,
    req: &FileRequest,
) -> Result<Vec<(String, String)>, ApiError> {
    let (word, share) = (req.service.word(), &req.share);
    let bound: Vec<(&Workspace, &StorageBinding)> = workspaces
        .iter()
        .filter_map(|workspace| {
            let binding = bindings::bind(workspace, &req.account, share)?;
            Some((workspace, binding))
        })
        .collect();
    let agrees = |binding: &StorageBinding| site.is_some_and(|site| site.target == binding.target);
    let target = match bound.iter().find(|(_, binding)| agrees(binding)) {
        Some((_, binding)) => &binding.target,
        None => {
            let Some((first, binding)) = bound.first() else {
                let text = format!(
                    "the {word} {share} is not bound to storage in any workspace that you can read; create the workspace first, and \
                     bind the {word} in [batchai] shares of scheduler.toml or with `trainyard workspace update --bind-storage`"
                );
                return Err(ApiError::missing(
                    &format!("{}NotFound", req.service.code()),
                    text,
                ));
            };
            let other = bound
                .iter()
                .find(|(_, other)| other.target != binding.target);
            if let Some((other, _)) = other {
                let text = format!(
                    "the {word} {share} is bound to different storage in {} and {}; bind it in [batchai] shares of scheduler.toml",
                    first.name, other.name
                );
                return Err(ApiError::conflict(text));
            }
            &binding.target
        }
    };
    let same = bound
        .iter()
        .filter(|(_, binding)| binding.target == *target);
    Ok(same
        .take(TRIES)
        .map(|(workspace, binding)| (workspace.name.clone(), binding.share.clone()))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Parameters;
    use crate::storage::Service;
    use axum::http::{HeaderMap, Method};
    use trainyard_proto::v1::storage_binding::Target;

    fn binding(share: &str, path: &str) -> StorageBinding {
        StorageBinding {
            share: share.to_owned(),
            target: Some(Target::HostPath(path.to_owned())),
            ..Default::default()
        }
    }

    fn workspace(name: &str, bindings: &[(&str, &str)]) -> Workspace {
        Workspace {
            name: format!("workspaces/{name}"),
            storage_bindings: bindings.iter().map(|(s, p)| binding(s, p)).collect(),
            ..Workspace::default()
        }
    }

    #[test]
    fn existing_bindings_stay_when_the_site_adds_more() {
        let there = workspace("uploads", &[("data", "/own")]);
        let site = workspace("", &[("data", "/site"), ("new", "/new")]);
        assert_eq!(missing(&there, &site), [binding("new", "/new")]);
        assert!(missing(&site, &there).is_empty());
    }

    #[test]
    fn a_share_is_found_by_the_workspaces_that_bind_it() {
        let req = FileRequest {
            service: Service::Files,
            account: "me".to_owned(),
            share: "data".to_owned(),
            path: String::new(),
            method: Method::PUT,
            headers: HeaderMap::new(),
            query: Parameters::default(),
        };
        let none = workspace("a", &[("other", "/x")]);
        let one = workspace("b", &[("data", "/one")]);
        let own = workspace("c", &[("data", "/one"), ("me/data", "/two")]);
        let found = |workspaces: &[&Workspace], site: Option<&str>| {
            let workspaces: Vec<Workspace> = workspaces.iter().map(|&w| w.clone()).collect();
            let site = site.map(|path| binding("data", path));
            choose(&workspaces, site.as_ref(), &req).map_err(|error| error.status().as_u16())
        };
        let pair = |w: &str, s: &str| (format!("workspaces/{w}"), s.to_owned());
        assert_eq!(found(&[&none], None), Err(404));
        assert_eq!(found(&[&none, &one], None), Ok(vec![pair("b", "data")]));
        assert_eq!(found(&[&own], None), Ok(vec![pair("c", "me/data")]));
        assert_eq!(found(&[&one, &own], None), Err(409));
        assert_eq!(
            found(&[&own, &one], Some("/one")),
            Ok(vec![pair("b", "data")])
        );
    }
}
