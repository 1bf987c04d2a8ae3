//! Warns about a newly bound directory that a node lacks. The binding stays, because the directory
//! may be created or mounted later.

use std::time::Duration;

use trainyard_proto::v1::{StorageBinding, storage_binding::Target};

use crate::api::Api;
use crate::error::Error;
use crate::output::console::warn;
use crate::storage::client::Storage;

/// How long a node may take. Silence proves nothing about the directory.
const WAIT: Duration = Duration::from_secs(3);

/// Asks a node for each directory among these bindings of a workspace.
pub(crate) async fn check(api: &Api, workspace: &str, bindings: &[StorageBinding]) {
    for binding in bindings {
        let Some(Target::HostPath(path)) = &binding.target else {
            continue;
        };
        let storage = Storage::new(api.clone(), workspace.to_owned(), &binding.share, "");
        if let Ok(Err(Error::Remote(status))) = tokio::time::timeout(WAIT, storage.open("")).await
            && status.code() == tonic::Code::NotFound
        {
            warn(&[format!(
                "{} is bound to {path}, but {}; create the directory on all nodes, or bind another one",
                binding.share,
                status.message()
            )]);
        }
    }
}
