//! Lists the storages of a workspace, and checks that jobs can write to one.

use std::time::Duration;

use tonic::Code;
use trainyard_proto::v1::{GetWorkspaceRequest, ListFileServersRequest, WhoAmIRequest};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::job::remote_storage::bound_bucket;
use trainyard_shared::names::{WorkspaceName, check_user_id};

use crate::api::Api;
use crate::error::Error;
use crate::output::text::last_segment;
use crate::storage::client::Storage;
use crate::storage::progress::Progress;

/// Below a storage, it has a directory for each user's archives. Agents make that directory
/// private.
const ARCHIVE_DIR: &str = ".trainyard/contexts";
/// How long a storage may take to store an empty file.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A storage of a workspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WorkspaceStorage {
    /// A share that the workspace binds.
    Share(String),
    /// A share that is bound to an object store, whose files have no owners.
    Bucket(String),
    /// A file server of the workspace.
    FileServer(String),
}

impl WorkspaceStorage {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Share(name) | Self::Bucket(name) | Self::FileServer(name) => name,
        }
    }
}

/// The storages of a workspace.
pub(crate) struct Storages {
    /// Its bindings, then its file servers.
    pub(crate) all: Vec<WorkspaceStorage>,
    pub(crate) default: Option<WorkspaceStorage>,
    /// It has no default yet, as opposed to the default `none`.
    pub(crate) is_undecided: bool,
}

pub(crate) async fn list(api: &Api, name: &WorkspaceName) -> Result<Storages, Error> {
    let name = name.to_string();
    let workspace = api
        .get_workspace(GetWorkspaceRequest { name: name.clone() })
        .await?;
    let request = ListFileServersRequest {
        parent: name,
        ..ListFileServersRequest::default()
    };
    let servers = api.list_file_servers(request).await?.file_servers;
    let shares = workspace.storage_bindings.into_iter();
    let shares = shares.map(|binding| match bound_bucket(&binding) {
        Some(_) => WorkspaceStorage::Bucket(binding.share),
        None => WorkspaceStorage::Share(binding.share),
    });
    let servers = servers
        .iter()
        .map(|it| WorkspaceStorage::FileServer(last_segment(&it.name).to_owned()));
    let all: Vec<WorkspaceStorage> = shares.chain(servers).collect();
    let named = workspace.default_storage.as_deref();
    let default = all
        .iter()
        .find(|storage| named.is_none_or(|name| name == storage.name()))
        .cloned();
    Ok(Storages {
        all,
        default,
        is_undecided: named == Some(""),
    })
}

/// The storage that `flag` names.
pub(crate) fn named(
    all: &[WorkspaceStorage],
    flag: &str,
    workspace: &str,
    wanted: &str,
) -> Result<WorkspaceStorage, Error> {
    let found = all.iter().find(|known| known.name() == wanted);
    found.cloned().ok_or_else(|| {
        let known: Vec<&str> = all.iter().map(WorkspaceStorage::name).collect();
        let known = match known.is_empty() {
            true => format!(
                "bind one with `trainyard workspace update -n {workspace} --bind-storage {wanted}=hostPath:/DIRECTORY`"
            ),
            false => format!("available storage: {}", known.join(", ")),
        };
        Error::failure(format!(
            "{flag}: workspace {workspace} has no storage {wanted}; {known}"
        ))
    })
}

/// The caller's private directory on any storage. The path is safe in a shell command.
pub(crate) async fn user_directory(api: &Api) -> Result<String, Error> {
    let user = api.who_am_i(WhoAmIRequest {}).await?.user;
    directory_of(last_segment(&user.unwrap_or_default().name))
}

fn directory_of(user: &str) -> Result<String, Error> {
    if check_user_id(user).is_err() || matches!(user, "." | "..") {
        return Err(Error::failure(format!(
            "the user name {user:?} is not a valid directory name; upload files with `trainyard file put` instead of --context"
        )));
    }
    Ok(format!("{ARCHIVE_DIR}/{user}"))
}

/// Writes and deletes an empty file, which an agent does under the same rules as for a job's
/// directory. Returns why that failed.
///
/// If the schedulers have no node to do it on, as when all nodes are powered off, the storage
/// passes: the job's node may well reach it.
pub(super) async fn check(
    api: &Api,
    workspace: &WorkspaceName,
    storage: &WorkspaceStorage,
) -> Result<(), String> {
    let there = Storage::new(api.clone(), workspace.to_string(), storage.name(), "");
    let check = async {
        let path = format!("{}/check-{}", user_directory(api).await?, new_request_id());
        let (empty, progress) = (tempfile::tempfile()?, Progress::begin("sent"));
        progress.stop();
        there.put_open(&empty, &path, &progress).await?;
        there.delete(&path, false).await
    };
    match tokio::time::timeout(CHECK_TIMEOUT, check).await {
        Ok(Ok(())) => Ok(()),
        // Only the schedulers' own refusals have details.
        Ok(Err(Error::Remote(status)))
            if status.code() == Code::FailedPrecondition && !status.details().is_empty() =>
        {
            Ok(())
        }
        Ok(Err(Error::Remote(status))) => Err(status.message().to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", CHECK_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_storage_is_refused_with_the_known_ones() {
        let all = [
            WorkspaceStorage::Share("acc/data".into()),
            WorkspaceStorage::FileServer("files".into()),
        ];
        assert_eq!(named(&all, "--f", "w", "files").unwrap(), all[1]);
        let error = |all| named(all, "--f", "w", "x").unwrap_err().to_string();
        assert!(error(&all).contains("available storage: acc/data, files"));
        assert!(error(&[]).contains("--bind-storage x="));
    }

    #[test]
    fn a_user_name_is_neither_a_path_nor_shell_text() {
        let own = directory_of("ann@example.org").unwrap();
        assert_eq!(own, ".trainyard/contexts/ann@example.org");
        for user in ["", "..", "a/b", "$(id)", "a'b"] {
            assert!(directory_of(user).is_err(), "{user}");
        }
    }
}
