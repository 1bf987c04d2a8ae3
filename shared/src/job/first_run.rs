//! What the first job of an empty site needs: a workspace and an auto-scaling cluster.

use trainyard_proto::v1::storage_binding::Target;
use trainyard_proto::v1::{AutoScaleSettings, ScaleSettings, StorageBinding, Workspace};

use crate::validate::MAX_NODES;

/// Name of the workspace and of the cluster.
pub const DEFAULT: &str = "default";
/// Resource name of the workspace.
pub const WORKSPACE: &str = "workspaces/default";
/// Name of the workspace's storage, if the site has a directory for it.
pub const STORAGE: &str = "files";

/// The workspace, with this directory of all nodes as its storage.
#[must_use]
pub fn workspace(storage: Option<&str>) -> Workspace {
    let binding = storage.map(|directory| StorageBinding {
        share: STORAGE.to_owned(),
        target: Some(Target::HostPath(directory.to_owned())),
    });
    Workspace {
        storage_bindings: Vec::from_iter(binding),
        ..Workspace::default()
    }
}

/// The size of the cluster on a site with so many nodes. Its maximum counts against quotas, so it
/// is no larger than the site.
#[must_use]
pub fn scale(nodes: usize) -> ScaleSettings {
    ScaleSettings {
        manual: None,
        auto_scale: Some(AutoScaleSettings {
            maximum_node_count: u32::try_from(nodes)
                .unwrap_or(MAX_NODES)
                .clamp(1, MAX_NODES),
            ..AutoScaleSettings::default()
        }),
    }
}
