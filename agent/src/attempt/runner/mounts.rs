//! Mounts the volumes of an attempt. A job's mount command runs as one of its tasks, and the
//! processes that it leaves running are stopped after the unmount.

use std::sync::Arc;
use std::time::{Duration, Instant};

use trainyard_proto::v1::volume;
use trainyard_shared::job::continuation::shared_segment;
use trainyard_shared::job::inputs;
use trainyard_shared::names::last_segment;

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible, took};
use crate::attempt::problem::Problem;
use crate::isolation::sandbox::Sandbox;
use crate::launch::{Purpose, SpecOptions, TaskPlan};
use crate::layout::{Layout, MountPoint};
use crate::node::health::storage::{self, Storage};
use crate::process::shim::{self, Adopted, TaskSpec};
use crate::storage::volumes;
use crate::storage::volumes::remote::{MountUser, daemon_group};

const DAEMON_EXIT_MAX: Duration = Duration::from_secs(2);
/// How the names of the tasks of mount commands start.
pub(crate) const TASK_PREFIX: &str = "mount-";

impl Runner {
    pub(super) async fn mount(&mut self, layout: &Layout) -> Step<()> {
        let of_cluster = layout.cluster_mounts(&self.assignment);
        let of_job = layout.volumes.clone();
        if !of_cluster.is_empty() || !of_job.is_empty() {
            self.check_host_directories(layout).await?;
        }
        let assignment = &self.assignment;
        let shared = shared_segment(assignment.spec.as_ref(), assignment.continuation.as_deref());
        let segments = shared.into_iter().chain([&*assignment.path_segment]);
        let user = MountUser {
            own_directories: segments.map(|it| last_segment(it).to_owned()).collect(),
            lease_file: Some(self.host.lease_file.clone()),
            ..MountUser::new(&layout.user.credentials)
        };
        for mount in of_cluster {
            let (host, point) = (Arc::clone(&self.host), mount.clone());
            if layout.views.iter().any(|view| view.target == point.target) {
                let _turn =
                    interruptible(&mut self.goal, host.cluster_mounts.turn(&point.target)).await?;
                if !volumes::is_mounted(&point.target) {
                    std::fs::create_dir_all(&point.target).map_err(|error| {
                        Problem::node(&self.assignment, "a mount point", &error)
                    })?;
                }
                continue;
            }
            // As in the node's set-up: the volume is an operator's, and outlives this job.
            let root = MountUser {
                credentials: host.facts.root_user.credentials.clone(),
                ..user.clone()
            };
            let mounting = async move {
                let _turn = host.cluster_mounts.turn(&point.target).await;
                volumes::mount_for(&host.helper, &host.mounted, &point, &root, None).await
            };
            self.mount_one(&mount, mounting).await?;
        }
        for (index, mount) in of_job.into_iter().enumerate() {
            let (host, point) = (Arc::clone(&self.host), mount.clone());
            let user = MountUser {
                bounds: self.bounds(layout),
                ..user.clone()
            };
            let task = self.task_of(layout, index, &mount);
            let mounting = async move {
                volumes::mount_for(&host.helper, &host.mounted, &point, &user, task).await
            };
            self.mount_one(&mount, mounting).await?;
        }
        layout
            .create_volume_links()
            .map_err(|error| Problem::node(&self.assignment, "a mount point", &error))?;
        self.begin_with_buckets();
        Ok(())
    }

    /// Removes the cgroups of the job's FUSE daemons, which have just been killed.
    pub(super) async fn remove_daemon_groups(&self, layout: &Layout) {
        let started = Instant::now();
        for bound in self.bounds(layout) {
            let group = daemon_group(&bound);
            while std::fs::remove_dir(&group).is_err()
                && group.exists()
                && started.elapsed() < DAEMON_EXIT_MAX
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let _ = std::fs::remove_dir(bound.group);
        }
    }

    async fn mount_one(
        &mut self,
        mount: &MountPoint,
        mounting: impl Future<Output = Result<(), volumes::MountError>>,
    ) -> Step<()> {
        if let Some(error) =
            volumes::MountError::if_unmounted(&self.host.mounted, mount, &self.host.node)
        {
            self.log.line(&error.to_string());
            return self.fail_mount(mount, &error);
        }
        let started = Instant::now();
        let mounted = interruptible(&mut self.goal, mounting).await?;
        let what = format!("{} at {}", volumes::describe(mount), mount.target.display());
        let took = took(started);
        let storage = Storage {
            name: volumes::describe(mount),
            uid: 0,
        };
        match mounted {
            Ok(()) => {
                storage::clear(&self.host, &storage);
                self.log.line(&format!("mounted {what} in {took}"));
                Ok(())
            }
            Err(error) => {
                self.log
                    .line(&format!("mounting {what} failed after {took}: {error}"));
                if error.is_timeout() {
                    storage::mount_timed_out(&self.host, storage);
                }
                self.fail_mount(mount, &error)
            }
        }
    }

    /// An optional volume holds only inputs, which are checked later. A job that needs its inputs
    /// waits for their storage.
    fn fail_mount(&self, mount: &MountPoint, error: &volumes::MountError) -> Step<()> {
        let waits = || error.is_timeout() && self.assignment.spec.iter().any(inputs::are_needed);
        if mount.volume.is_optional && !waits() {
            return Ok(());
        }
        Err(Problem::mount(&self.assignment, error).into())
    }

    /// The task of a volume that a command mounts.
    fn task_of(&self, layout: &Layout, index: usize, mount: &MountPoint) -> Option<TaskSpec> {
        let Some(volume::Source::MountCommand(command)) = &mount.volume.source else {
            return None;
        };
        let plan = TaskPlan {
            name: format!("{TASK_PREFIX}{index}"),
            argv: volumes::command_line(command, &mount.target),
            env: crate::process::program::environment(),
            cwd: "/".into(),
            purpose: Purpose::Service,
            input: false,
            stdout: String::new(),
            stderr: String::new(),
        };
        let options = self.spec_options(layout);
        // The host must see the mount.
        let sandbox = if self.facts.isolation.shares_mounts {
            Sandbox {
                private_tmp: false,
                hosts: None,
                mount_paths: Vec::new(),
                views: Vec::new(),
                ..options.sandbox
            }
        } else {
            Sandbox::default()
        };
        let options = SpecOptions {
            container: None,
            sandbox,
            ..options
        };
        Some(TaskSpec {
            lingers: true,
            ..plan.spec(layout, &self.host.confinement, &options)
        })
    }

    /// Ends what the job's mount commands left running.
    pub(super) async fn end_mount_commands(&self, layout: &Layout) {
        for index in 0..self.assignment.job_volumes.len() {
            let dir = layout.task_dir(&format!("{TASK_PREFIX}{index}"));
            if dir.exists()
                && let Ok(Adopted::Running(mut handle)) = shim::adopt(&dir).await
            {
                handle.stop();
                let _ = handle.wait().await;
            }
        }
    }
}
