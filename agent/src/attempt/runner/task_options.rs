//! The resource limits and the sandbox that all tasks of an attempt share.

use trainyard_shared::job::memory;

use super::Runner;
use crate::isolation::paths::UserPath;
use crate::isolation::sandbox::{self, Sandbox};
use crate::isolation::snapshot::Snapshot;
use crate::launch;
use crate::layout::{Layout, caller};
use crate::os::controllers::{LimitGroup, most_processes};
use crate::os::machine::memory_bytes;
use crate::process::shim::NodeGuardService;

impl Runner {
    /// The limits and the sandbox of every process of the job.
    pub(super) fn spec_options(&self, layout: &Layout) -> launch::SpecOptions {
        launch::SpecOptions {
            lease_file: Some(self.host.lease_file.clone()),
            node_guard: self
                .host
                .node_guard
                .as_ref()
                .and_then(NodeGuardService::request),
            stop_grace_ms: self.assignment.stop_grace_ms,
            container: self.progress.container,
            default_interface: self.default_interface(),
            bounds: self.bounds(layout),
            is_killed_first: !memory::is_reserved(self.assignment.spec.as_ref()),
            masked: self.mask().log_values().collect(),
            sandbox: self.sandbox(layout),
        }
    }

    /// The node's interface, if the job's `NCCL_SOCKET_IFNAME` is only the default.
    fn default_interface(&self) -> Option<String> {
        const NAME: &str = "NCCL_SOCKET_IFNAME";
        let (site, spec) = (&self.facts.site, self.assignment.spec.as_ref()?);
        let is_chosen = (self.assignment.interconnect.iter()).any(|it| !it.interface.is_empty())
            || site.has_nccl_interface
            || site.environment.contains_key(NAME)
            || spec.environment_variables.iter().any(|it| it.name == NAME)
            || caller::inherited(spec).any(|(name, _)| name == NAME);
        self.facts.interface.clone().filter(|_| !is_chosen)
    }

    /// What the job has to itself on the host.
    pub(super) fn sandbox(&self, layout: &Layout) -> Sandbox {
        let private = self.progress.private;
        let mut visible = layout.visible_directories(&self.assignment);
        visible.extend(self.progress.input_directories.iter().cloned());
        visible.extend(
            self.facts
                .tools
                .iter()
                .map(|tools| UserPath::from(&tools.dir)),
        );
        // A job that names one of these directories itself means its own.
        let is_below = |path: &UserPath, place: &str| {
            path.starts_with(place) && *path != UserPath::from(place)
        };
        visible.retain(|path| {
            private.shm && is_below(path, sandbox::SHM)
                || private.tmp && is_below(path, sandbox::TMP)
        });
        let shm_bytes = || {
            let spec = self.assignment.spec.as_ref();
            let wanted = spec.and_then(|spec| launch::wanted_shm(spec).ok()?);
            let memory = memory_bytes();
            wanted.unwrap_or(0).clamp(memory / 2, memory)
        };
        Sandbox {
            state_dir: layout.state_dir.clone(),
            hides_processes: self.facts.isolation.hides_processes,
            shm_bytes: private.shm.then(shm_bytes),
            private_tmp: private.tmp,
            visible,
            hosts: Some(layout.hosts_path()).filter(|path| path.exists()),
            mount_paths: layout.mount_paths.clone(),
            snapshot: self.snapshot(layout).map(Box::new),
            views: layout.views.clone(),
            container_mounts: None,
        }
    }

    /// The context of a job with Python files, once the job preparation has unpacked it.
    fn snapshot(&self, layout: &Layout) -> Option<Snapshot> {
        let context = self.assignment.spec.as_ref()?.context.as_ref()?;
        let is_absolute = context.directory.starts_with('/');
        (context.import_hook && is_absolute && self.progress.prepared).then(|| Snapshot {
            source: UserPath::from(&context.directory),
            copy: layout.work_dir.clone(),
        })
    }

    /// What holds the job to its share of this node.
    pub(super) fn bounds(&self, layout: &Layout) -> Vec<LimitGroup> {
        self.bounds_with(layout, most_processes())
    }

    /// The groups that may count the job's memory. Only for reading: they lack the process limit.
    pub(super) fn memory_groups(&self, layout: &Layout) -> Vec<LimitGroup> {
        self.bounds_with(layout, 0)
    }

    fn bounds_with(&self, layout: &Layout, processes: u64) -> Vec<LimitGroup> {
        let spec = self.assignment.spec.as_ref();
        let part = spec.and_then(|spec| spec.resources_per_node);
        let base = self.progress.cgroup_base.as_ref();
        let mut bounds = match &self.host.controllers {
            Some(controllers) => crate::os::delegation::of_attempt(controllers, base).bounds(
                &layout.group_name(),
                &part.unwrap_or_default(),
                processes,
            ),
            None => Vec::new(),
        };
        if let Some(filter) = self.gpu_bound(layout) {
            filter.add_to(&mut bounds);
        }
        bounds
    }
}
