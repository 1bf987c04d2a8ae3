//! Which volumes are mounted for one attempt, and where its tasks see them.
//!
//! The agent mounts them in the attempt's scratch directory. Programs store absolute paths, so
//! tasks see that directory, and the cluster's, at paths that are the same for every attempt and
//! node. Jobs pass these paths to services of the host, such as Docker, so the host has links
//! there.
//!
//! An object store has no owners, so jobs cannot share its mount. Each job gets its own mount of
//! the cluster's stores, and sees it at the cluster's mount point. The host must tell these mounts
//! apart, so such a job sees its cluster's volumes at a path of its own too.

use std::io;
use std::path::{Path, PathBuf};

use trainyard_proto::v1::{Assignment, volume};
use trainyard_shared::job::continuation::shared_segment;
use trainyard_shared::job::remote_storage::bucket_of;

use super::dirs::make_directory;
use super::mounts::{MountPoint, mount_points};
use super::{Layout, can_name_a_directory, last_segment};
use crate::isolation::PrivateDirs;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::{CLUSTER_MOUNTS, JOB_MOUNT_ROOT, JOB_MOUNTS, View};

fn view(source: impl Into<PathBuf>, target: impl Into<PathBuf>) -> View {
    View {
        source: source.into(),
        target: target.into(),
    }
}

impl Layout {
    pub(super) fn plan_volumes(&mut self, assignment: &Assignment, private: PrivateDirs) {
        for point in mount_points(&self.job_mounts, &assignment.job_volumes) {
            let (target, source) = (point.target.clone(), self.add_volume(point));
            if source != target {
                self.volume_links.push(View { source, target });
            }
        }
        if !private.mounts {
            return;
        }
        // Jobs with the same files see them at the same paths.
        let shared = shared_segment(assignment.spec.as_ref(), assignment.continuation.as_deref());
        let uid = shared
            .map(last_segment)
            .filter(|uid| can_name_a_directory(uid));
        let own = Path::new(JOB_MOUNTS).join(uid.unwrap_or(&self.uid));
        if !assignment.job_volumes.is_empty() {
            self.host_links.push(view(&self.job_mounts, &own));
            self.views.push(view(&self.job_mounts, &own));
            self.views.push(view(&self.job_mounts, JOB_MOUNT_ROOT));
        }
        self.plan_cluster_volumes(assignment, own.with_added_extension("cluster"));
    }

    /// `own`: the path of the cluster's volumes if the job gets an object store among them.
    fn plan_cluster_volumes(&mut self, assignment: &Assignment, own: PathBuf) {
        let (root, mounts) = (self.mount_root.clone(), self.cluster_mounts(assignment));
        let Some((parent, name)) = root
            .parent()
            .zip(root.file_name())
            .filter(|_| !mounts.is_empty())
        else {
            return;
        };
        let common = Path::new(CLUSTER_MOUNTS).join(name);
        let has_bucket = mounts
            .iter()
            .any(|point| bucket_of(&point.volume).is_some());
        let own = has_bucket.then_some(own);
        // For the host: a link to each volume, as this job gets it.
        let links = self.job_mounts.join(".cluster");
        if let Some(own) = &own {
            self.views.push(view(&root, own));
            self.host_links.push(view(&links, own));
        }
        self.views.push(view(parent, CLUSTER_MOUNTS));
        self.host_links.push(view(&root, &common));
        for (index, MountPoint { volume, target }) in mounts.into_iter().enumerate() {
            let Ok(below) = target.strip_prefix(&root) else {
                continue;
            };
            let mut source = target.clone();
            if bucket_of(&volume).is_some() {
                let target = self.job_mounts.join(format!(".cluster-{index}"));
                source = self.add_volume(MountPoint { volume, target });
                // Scripts may name any of these roots.
                let roots = own.iter().chain([&common, &root]);
                self.views
                    .extend(roots.map(|root| view(&source, root.join(below))));
            }
            if own.is_some() {
                self.host_links.push(view(&source, links.join(below)));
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

    /// Removes the host's links to this attempt, unless another agent on the host has replaced
    /// them.
    pub(crate) fn remove_host_links(&self) {
        for View { source, target } in &self.host_links {
            if target.starts_with(JOB_MOUNTS) && target.read_link().is_ok_and(|to| to == *source) {
                let _ = std::fs::remove_file(target);
            }
        }
    }

    /// Creates the host's links, and links the further names of a storage to its mount. Only the
    /// agent can write in these places.
    pub(crate) fn create_volume_links(&self) -> io::Result<()> {
        for View { source, target } in &self.host_links {
            if !target.read_link().is_ok_and(|to| to == *source) {
                make_directory(target.parent().unwrap_or(target), 0o755)?;
                let new = target.with_file_name(format!(".{}", self.group_name()));
                let _ = std::fs::remove_file(&new);
                std::os::unix::fs::symlink(source, &new)?;
                std::fs::rename(new, target)
                    .map_err(|error| UserPath::from(target).error(error))?;
            }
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
