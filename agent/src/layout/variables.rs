//! The environment variables of an attempt on its node.

use std::path::Path;

use trainyard_proto::v1::{Assignment, volume};
use trainyard_runtime::client::local::JOB_SOCKET_VARIABLE;
use trainyard_runtime::client::step_socket::STEP_SOCKET_VARIABLE;
use trainyard_shared::job::set;

use super::facts::NodeFacts;
use super::paths::last_segment;
use super::spans;
use super::{Layout, RUN_PROGRAM, caller, conflicts, library_path, mpi, temp, threads};
use crate::isolation::paths::UserPath;
use crate::layout::environment::{
    Environment, TooLarge, add_user_variables, expand, visible_devices,
};
use crate::os::driver_libraries::LIBRARY_PATH;

/// What frameworks read to find the network between the nodes.
fn network(assignment: &Assignment, facts: &NodeFacts) -> Vec<(&'static str, String)> {
    let wanted = assignment.interconnect.as_ref();
    let mut found = Vec::new();
    let chosen = wanted.map(|wanted| wanted.interface.clone());
    let chosen = chosen.filter(|name| !name.is_empty());
    // NCCL ignores its file for a variable that is set. Containers get the host's file too.
    let uses_nccl_file = chosen.is_none() && facts.site.has_nccl_interface;
    let interface = chosen.or_else(|| facts.interface.clone());
    let rdma = wanted.and_then(|wanted| wanted.infiniband);
    if let Some(interface) = interface {
        for name in ["GLOO_SOCKET_IFNAME", "FI_TCP_IFACE"] {
            found.push((name, interface.clone()));
        }
        // NCCL takes a plain name for a beginning: `eth1` would also be `eth10`. Before 2.5 it does
        // not know `=`.
        let others = facts.interfaces.iter().filter(|name| **name != interface);
        let is_beginning = others.into_iter().any(|name| name.starts_with(&interface));
        let exactly = if is_beginning { "=" } else { "" };
        if !uses_nccl_file {
            found.push(("NCCL_SOCKET_IFNAME", format!("{exactly}{interface}")));
        }
        if !rdma.unwrap_or(facts.has_fabric) {
            // Else UCX may take the bridge of containers, or the loopback.
            found.push(("UCX_NET_DEVICES", interface));
        }
    }
    if rdma == Some(true) && assignment.nodes.len() > 1 {
        // Otherwise NCCL silently falls back to TCP.
        found.push(("NCCL_NET", "IB".to_owned()));
    }
    if rdma == Some(false) {
        found.push(("NCCL_IB_DISABLE", "1".to_owned()));
    }
    found
}

impl Layout {
    /// `TRAINYARD_OUTPUT`, if the job sets it to an output directory on a host path. The host's own
    /// path also works outside the job.
    pub(super) fn stable_output(&self) -> Option<(String, UserPath)> {
        let mut variables = self.user_variables.iter().rev();
        let (name, value) = variables.find(|(name, _)| name == "TRAINYARD_OUTPUT")?;
        let path = self.output_dir(value.strip_prefix("$AZ_BATCHAI_OUTPUT_")?)?;
        self.volumes.iter().find_map(|mount| {
            let Some(volume::Source::HostPath(host)) = &mount.volume.source else {
                return None;
            };
            let rest = path.strip_prefix(&mount.target)?;
            Some((name.clone(), UserPath::from(host).join(rest)))
        })
    }

    /// Variables that need nothing but the roots and the allocation.
    pub(super) fn base_environment(
        &self,
        assignment: &Assignment,
        facts: &NodeFacts,
    ) -> Environment {
        let address = |index: usize| {
            assignment
                .nodes
                .get(index)
                .map(|node| node.address.clone())
                .unwrap_or_default()
        };
        let addresses: Vec<&str> = assignment
            .nodes
            .iter()
            .map(|node| node.address.as_str())
            // A place that no node has taken yet has none.
            .filter(|address| !address.is_empty())
            .collect();
        let names: Vec<&str> = assignment
            .nodes
            .iter()
            .map(|node| last_segment(&node.node))
            .filter(|name| !name.is_empty())
            .collect();
        let gpus = &self.gpus;
        let text = |path: &Path| path.to_string_lossy().into_owned();
        // The user's home is the host's; an image knows nothing of it.
        let home = match (&facts.image, &self.user.home) {
            (None, Some(home)) => home,
            _ => &self.home,
        };

        let mut variables: Vec<(&str, String)> = vec![
            ("PATH", facts.path.clone()),
            ("HOME", text(home)),
            ("USER", self.user.name.clone()),
            ("LOGNAME", self.user.name.clone()),
            ("SHELL", "/bin/bash".to_owned()),
            ("LANG", "C.UTF-8".to_owned()),
            // Else what a script prints waits in a buffer, and is lost with a script that is ended.
            ("PYTHONUNBUFFERED", "1".to_owned()),
            (
                "AZ_BATCHAI_MOUNT_ROOT",
                text(&self.in_job(&self.mount_root)),
            ),
            (
                "AZ_BATCHAI_JOB_MOUNT_ROOT",
                text(&self.in_job(&self.job_mounts)),
            ),
            ("AZ_BATCHAI_JOB_TEMP", text(&self.job_root)),
            // In Batch AI the directory above, shared by all jobs of the node; recipes use it as
            // scratch of their own.
            ("AZ_BATCHAI_JOB_TEMP_DIR", text(&self.job_root)),
            ("AZ_BATCHAI_JOB_WORK_DIR", text(&self.job_root)),
            ("AZ_BATCHAI_SHARED_JOB_TEMP", text(&self.shared_temp)),
            ("AZ_BATCHAI_MPI_HOST_FILE", text(&self.hostfile)),
            ("AZ_BATCHAI_NUM_GPUS", gpus.len().to_string()),
            ("AZ_BATCHAI_NUM_GPUS_PER_NODE", gpus.len().to_string()),
            ("AZ_BATCHAI_GPU_COUNT", gpus.len().to_string()),
            (
                "AZ_BATCHAI_CLUSTER_NAME",
                last_segment(&assignment.cluster).to_owned(),
            ),
            ("AZ_BATCHAI_NODE_IP", address(self.node_index)),
            ("AZ_BATCHAI_MPI_MASTER_NODE", address(0)),
            ("AZ_BATCHAI_JOB_MASTER_NODE_IP", address(0)),
            (
                "AZ_BATCHAI_IS_CURRENT_NODE_MASTER",
                (self.node_index == 0).to_string(),
            ),
            ("AZ_BATCH_HOST_LIST", addresses.join(",")),
            ("AZ_BATCH_NODE_LIST", addresses.join(";")),
            ("TRAINYARD_JOB", assignment.job.clone()),
            ("TRAINYARD_ATTEMPT", assignment.attempt.to_string()),
            ("TRAINYARD_NODE", self.node.clone()),
            ("TRAINYARD_NODES", names.join(",")),
            ("TRAINYARD_NODE_ADDRESS", address(self.node_index)),
            ("TRAINYARD_NODE_INDEX", self.node_index.to_string()),
            ("TRAINYARD_NODE_COUNT", assignment.nodes.len().to_string()),
            ("TRAINYARD_ADDRESSES", addresses.join(",")),
            ("TRAINYARD_HOST_FILE", text(&self.hostfile)),
            ("TRAINYARD_GPU_COUNT", gpus.len().to_string()),
            (STEP_SOCKET_VARIABLE, text(&self.run_socket)),
        ];
        if let Some(sweep) = assignment.array.as_ref().filter(|it| it.set.is_empty()) {
            variables.push(("TRAINYARD_SWEEP_INDEX", sweep.index.to_string()));
            variables.push(("TRAINYARD_SWEEP_COUNT", sweep.size.to_string()));
        }
        let reachable = match self.run_program {
            Some(_) => addresses.as_slice(),
            None => &[],
        };
        let as_root = self.user.credentials.is_root();
        let interface = assignment
            .interconnect
            .as_ref()
            .map(|i| i.interface.as_str());
        let interface = interface.filter(|name| !name.is_empty());
        variables.extend(mpi::variables(reachable, interface, RUN_PROGRAM, as_root));
        if !self.whole_host {
            variables.extend(mpi::SHARED_NODE.map(|(name, value)| (name, value.to_owned())));
        }
        let of_image = |name: &str| facts.image.as_ref()?.get(name).filter(|it| !it.is_empty());
        if let (Some(file), Some(tools)) = (of_image("BASH_ENV"), &facts.tools) {
            // This script reads the image's file, and then the job's ~/.bashrc.
            variables.push(("TRAINYARD_IMAGE_BASH_ENV", file.clone()));
            variables.push(("BASH_ENV", text(&tools.bash_env())));
        } else if facts.image.is_some() {
            // What the preparation adds to ~/.bashrc, such as the variables of an MPI, is there for
            // every command after it.
            variables.push(("BASH_ENV", text(&self.home.join(".bashrc"))));
        }
        if let Some(threads) = threads::per_process(assignment, facts.site.cpus)
            && of_image("OMP_NUM_THREADS").is_none()
        {
            variables.push(("OMP_NUM_THREADS", threads.to_string()));
        }
        if let (Some(_), Some(tools)) = (&facts.image, &facts.tools) {
            variables.push(("TRAINYARD_CUDA_CHECK", text(&tools.cuda_check())));
        }
        if let Some(ratio) = facts.traces {
            variables.push(("TRACEPARENT", spans::parent_of_tasks(ratio, assignment)));
        }
        if let Some(socket) = &facts.site.job_socket {
            variables.push((JOB_SOCKET_VARIABLE, text(socket)));
            if let (Some(_), Some(tools)) = (&facts.image, &facts.tools) {
                // Last, so that an image's own `trainyard` takes precedence.
                variables.push(("PATH", format!("{}:{}", facts.path, text(&tools.bin()))));
            }
        }
        if let Some(cache) = &self.cache {
            variables.push(("XDG_CACHE_HOME", text(cache)));
        }
        if let Some(temp) = &self.temp {
            variables.push(("TMPDIR", text(temp.path())));
            // tmux ignores `TMPDIR`, and would join the server of the account's other jobs.
            variables.push(("TMUX_TMPDIR", text(&temp.dir)));
            // A container sees no short link, but its `/tmp` is its own.
            let image = facts.image.as_ref();
            if temp.path().as_os_str().len() > temp::PATH_MAX
                && image.is_some_and(|image| !image.contains_key("RAY_TMPDIR"))
            {
                variables.push(("RAY_TMPDIR", "/tmp".to_owned()));
            }
        }
        variables.extend(network(assignment, facts));
        // Without a GPU of its own, a job that shares the node must not see those of others either.
        if !gpus.is_empty() || !self.whole_host {
            // The indexes are NVML's, in bus order; by default CUDA orders GPUs by speed.
            variables.push(("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()));
            variables.push(("CUDA_VISIBLE_DEVICES", visible_devices(gpus)));
        }
        conflicts::resolve(&mut variables, assignment, facts);
        let mut environment = facts.image.clone().unwrap_or_default();
        environment.extend(
            variables
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value)),
        );
        if let Some(member) = assignment
            .spec
            .iter()
            .find_map(|spec| spec.set_member.as_ref())
        {
            environment.extend(set::variables(member, &assignment.peers));
        }
        let inherited = facts
            .site
            .inherited
            .iter()
            .filter(|_| facts.image.is_none());
        let inherited = inherited.flatten();
        for (name, value) in inherited.filter(|(name, _)| !caller::OF_TMUX.contains(&name.as_str()))
        {
            // A cluster's modules know its network better than the defaults above.
            let is_of_network = ["NCCL_", "GLOO_", "UCX_", "FI_"]
                .iter()
                .any(|prefix| name.starts_with(prefix));
            if is_of_network || !environment.contains_key(name) {
                environment.insert(name.clone(), value.clone());
            }
        }
        let site = facts.site.environment.iter();
        let site = site.map(|(name, value)| (name.clone(), expand(value, &environment)));
        let mut site: Environment = site.collect();
        environment.append(&mut site);
        environment
    }

    pub(super) fn add_user_variables(&self, environment: &mut Environment) -> Result<(), TooLarge> {
        // Other jobs hold the node's other GPUs.
        let held: Vec<(String, String)> = ["CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"]
            .into_iter()
            .filter(|_| !self.whole_host)
            .filter_map(|name| Some((name.to_owned(), environment.get(name)?.clone())))
            .collect();
        let variables = self
            .user_variables
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let added = add_user_variables(environment, variables);
        environment.extend(held);
        added
    }

    /// Variables of every task, without the user's.
    #[must_use]
    pub fn environment(&self) -> Environment {
        self.environment.unpack()
    }

    /// What a task's `LD_LIBRARY_PATH` with this value lacks to reach the GPU driver.
    pub(crate) fn library_path_suffix(&self, path: &[u8]) -> String {
        library_path::suffix(path, &self.driver_libraries)
    }

    /// Environment of a task: `extra` are the variables of this task alone; the user's variables
    /// see them.
    #[must_use]
    pub fn task_environment(&self, extra: &[(&str, String)]) -> Environment {
        let mut environment = self.environment();
        environment.extend(
            extra
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone())),
        );
        // What is too large has been refused when the attempt was laid out.
        let _ = self.add_user_variables(&mut environment);
        if !self.driver_libraries.is_empty() {
            let path = environment.entry(LIBRARY_PATH.to_owned()).or_default();
            path.push_str(&self.library_path_suffix(path.as_bytes()));
        }
        if self.run_program.is_some() {
            // First, whatever the user makes of the PATH: MPI looks for it there.
            let programs = self.programs.to_string_lossy();
            let path = environment.entry("PATH".to_owned()).or_default();
            *path = format!("{programs}:{path}");
        }
        environment
    }
}
