//! Finds the commands that need the feature levels of storage. Nodes report write caches only
//! after a command has bound remote storage.

use trainyard_shared::job::remote_storage;
use trainyard_store::v1::command::Kind;

pub(super) fn binds_remote(kind: &Kind) -> bool {
    let workspace = match kind {
        Kind::CreateWorkspace(create) => &create.workspace,
        Kind::UpdateWorkspace(update) => &update.workspace,
        _ => return false,
    };
    let mut bindings = workspace.iter().flat_map(|it| &it.storage_bindings);
    bindings.any(|binding| remote_storage::of(binding).is_some())
}
