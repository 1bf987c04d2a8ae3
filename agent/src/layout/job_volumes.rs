//! Which volumes are mounted for one attempt, and where its tasks see them.
//!
//! The agent mounts them in the attempt's scratch directory. Programs store absolute paths, so
//! tasks see that directory, and the cluster's, at paths that are the same for every attempt and
//! node.
//!
//! An object store has no owners, so jobs cannot share its mount. Each job gets its own mount of
//! the cluster's stores, and sees it at the cluster's mount point.

use std::io;
use std::path::{Path, PathBuf};

use trainyard_proto::v1::{Assignment, volume};
use trainyard_shared::job::remote_storage::bucket_of;

use super::Layout;
use super::dirs::make_directory;
use super::mounts::{MountPoint, mount_points};
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::{CLUSTER_MOUNTS, JOB_MOUNT_ROOT, View};

impl Layout {
    /// `is_private`: tasks can have their own mount namespace.
    pub(super) fn plan_volumes(&mut self, assignment: &Assignment, is_private: bool) {
        for point in mount_points(&self.job_mounts, &assignment.job_volumes) {
            let (target, source) = (point.target.clone(), self.add_volume(point));
            if source != target {
                self.volume_links.push(View { source, target });
            }
        }
        if !is_private {
            return;
        }
        if !assignment.job_volumes.is_empty() {
            let (source, target) = (self.job_mounts.clone(), JOB_MOUNT_ROOT.into());
            self.views.push(View { source, target });
        }
        if let Some(parent) = self
            .mount_root
            .parent()
            .filter(|_| !assignment.cluster_volumes.is_empty())
        {
            let (source, target) = (parent.to_owned(), CLUSTER_MOUNTS.into());
            self.views.push(View { source, target });
        }
        for (index, MountPoint { volume, target }) in
            self.cluster_mounts(assignment).into_iter().enumerate()
        {
            if bucket_of(&volume).is_some() {
                let own = self.job_mounts.join(format!(".cluster-{index}"));
                let source = self.add_volume(MountPoint {
                    volume,
                    target: own,
                });
                // Scripts may name the host's path.
                let targets = [self.in_job(&target), target];
                self.views.extend(targets.map(|target| View {
                    source: source.clone(),
                    target,
                }));
            }
        }
    }

    /// Returns the volume's mount point. Remote storage is mounted once, however often it is named.
    fn add_volume(&mut self, point: MountPoint) -> PathBuf {
        let source = &point.volume.source;
        if matches!(source, Some(volume::Source::Remote(_)))
            && let Some(first) = self
                .volumes
                .iter()
                .find(|known| known.volume.source == *source)
        {
            return first.target.clone();
        }
        self.volumes.push(point.clone());
        point.target
    }

    /// Where tasks see a directory of the agent.
    pub(super) fn in_job(&self, path: &Path) -> PathBuf {
        let seen = |view: &View| {
            Some(
                view.target
                    .iter()
                    .chain(path.strip_prefix(&view.source).ok()?)
                    .collect(),
            )
        };
        self.views
            .iter()
            .find_map(seen)
            .unwrap_or_else(|| path.to_owned())
    }

    /// Where the agent finds what tasks see at `path`.
    #[must_use]
    pub fn on_host(&self, path: &UserPath) -> UserPath {
        View::on_host(&self.volume_links, View::on_host(&self.views, path.clone()))
    }

    /// The path by which the job's variables name one of its directories.
    pub(crate) fn seen_as(&self, directory: &UserPath) -> Option<UserPath> {
        let mut values = self.environment().into_values().map(UserPath::from);
        values.find(|value| value != directory && self.on_host(value) == *directory)
    }

    /// Links the further names of a storage to its mount. Only the agent can write there.
    pub(crate) fn create_volume_links(&self) -> io::Result<()> {
        // Jobs pass `$AZ_BATCHAI_MOUNT_ROOT` to services of the host.
        let seen = self.in_job(&self.mount_root);
        if seen != self.mount_root && seen.read_link().ok().as_ref() != Some(&self.mount_root) {
            make_directory(CLUSTER_MOUNTS.as_ref(), 0o755)?;
            let new = seen.with_file_name(format!(".{}", self.group_name()));
            std::os::unix::fs::symlink(&self.mount_root, &new)?;
            std::fs::rename(new, seen)?;
        }
        for View { source, target } in &self.volume_links {
            let parent = target.parent().unwrap_or(target);
            std::fs::create_dir_all(parent)?;
            // Relative, so that it stays below the path that tasks see.
            let depth = self.job_mounts.iter().count();
            let mut link: PathBuf = parent.iter().skip(depth).map(|_| "..").collect();
            link.extend(source.iter().skip(depth));
            match std::os::unix::fs::symlink(link, target) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => created?,
            }
        }
        Ok(())
    }
}
