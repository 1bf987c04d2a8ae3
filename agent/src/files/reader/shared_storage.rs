//! Finds the directories of jobs that ran on other nodes, on storage that this node also mounts.
//! This is how the logs of a lost node are read.
//!
//! Reads with the rights of the job's user, and only below a directory that is named after the
//! job's UUID or is its working directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tonic::Status;
use trainyard_proto::v1::{ExportStatus, SharedDirectory};

use super::no_directory;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::CLUSTER_MOUNTS;
use crate::layout::environment::Environment;
use crate::layout::{Dirs, NodeFacts, absolute, cluster_ids};
use crate::observed::{AttemptFiles, Directory};
use crate::storage::on_demand::Mounter;
use crate::storage::volumes;

/// Finds the directories of jobs that ran on other nodes.
#[derive(Debug, Clone)]
pub(super) struct SharedStorage {
    pub(super) dirs: Dirs,
    pub(super) facts: NodeFacts,
    pub(super) mounter: Arc<dyn Mounter>,
}

impl SharedStorage {
    /// The directory `id` of an attempt that was elsewhere.
    pub(super) async fn find(
        &self,
        id: &str,
        shared: &SharedDirectory,
        exports: &[ExportStatus],
    ) -> Result<AttemptFiles, Status> {
        let refuse = |error: crate::layout::LayoutError| Status::not_found(error.to_string());
        let [workspace, cluster] = cluster_ids(&shared.cluster).map_err(refuse)?;
        let root = self.dirs.mounts().join(workspace).join(&cluster);
        let seen_root = UserPath::from(CLUSTER_MOUNTS).join(cluster);
        let text = root.to_string_lossy().into_owned();
        let environment: Environment = [("AZ_BATCHAI_MOUNT_ROOT".to_owned(), text)].into();
        let access = self.mounter.mount_on_demand(shared).await?;
        let mounted = access.map(|access| access.target().to_owned());
        let path = match (&mounted, shared.path.strip_prefix('.')) {
            (Some(target), Some(rest)) => format!("{}{rest}", target.display()),
            _ => shared.path.clone(),
        };
        let path = absolute("path", &path, &environment).map_err(refuse)?;
        let exports = exports.iter().map(|export| &export.directory);
        let exports =
            exports.filter(|directory| !directory.is_empty() && path.starts_with(*directory));
        // The outermost one: users can replace the directories in it.
        let export = exports
            .min_by_key(|directory| directory.len())
            .map(PathBuf::from)
            .or(mounted);
        if export.is_none() && !self.may_hold(&root, &path) {
            return Err(no_directory(id));
        }
        let user = self
            .facts
            .user(shared.run_as_root, &shared.task_user, &shared.user);
        Ok(AttemptFiles {
            // Nothing of the attempt is in it.
            spool: self.dirs.spools().join("none"),
            directories: vec![Directory {
                id: id.to_owned(),
                path: path.clone(),
                seen_as: path.strip_prefix(&root).map(|rest| seen_root.join(rest)),
                lasting: Some(path),
                mount: None,
            }],
            credentials: Some(user.map_err(refuse)?.credentials),
            export,
            earlier_uid: Some(self.facts.task_user.credentials.uid),
            ..AttemptFiles::default()
        })
    }

    /// Whether the path is on a mounted volume of the cluster, or outside the agent's data
    /// directory.
    fn may_hold(&self, root: &Path, path: &UserPath) -> bool {
        if !path.starts_with(root) {
            return !path.starts_with(&self.dirs.data);
        }
        volumes::holding(root, path).is_some()
    }
}
