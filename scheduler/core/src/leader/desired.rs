//! Computes the desired state of a node: everything that its agent must run and mount. It depends
//! only on the state (level-triggered).

use trainyard_proto::v1::{
    Assignment, Attempt, AttemptNode, AttemptNodePhase, AttemptPhase, Cluster, Desired, Endpoint,
    Job, MountVolumes, Node, NodeSetupOrder, Volume, volume,
};
use trainyard_shared::job::continuation::previous_node;
use trainyard_shared::job::image_version::of_steps;
use trainyard_shared::job::remote_storage::bucket_of;
use trainyard_shared::job::storage::expand;
use trainyard_shared::job::trial;
use trainyard_shared::names::JobName;

use super::{earlier_logs, images, inputs, peers};
use crate::model::attempt::{epoch_of, phase_for, phase_of, ran_too_long};
use crate::model::job::{cluster_of, node_is_involved, workspace_of};
use crate::model::output_reset;
use crate::model::restarts::restart_count;
use crate::model::uploads;
use crate::rules::{node_class, resolve};
use crate::state::nodes::is_live;
use crate::state::{State, nodes_of};

impl State {
    /// The desired state of `node` (a resource name), without the grace time of tasks: see
    /// [`crate::leader::sessions::Session::next_message`].
    pub fn desired(&self, node: &str) -> Desired {
        let jobs = self.holders(node).filter_map(|job| self.jobs.open(job));
        let assignments = jobs.filter_map(|job| self.assignment(node, job)).collect();
        let known = self.nodes.get(node);
        Desired {
            revision: self.index,
            assignments,
            setup: self.setup_order(node),
            exports: self.exports_of(node),
            dismissed: known.is_some_and(|node| self.is_dismissed(node)),
            lost: known.is_some_and(|node| !is_live(node)),
            hardware_orders: known.and_then(|node| node.hardware_orders),
            witnesses: self.witness_sets().last().cloned(),
            // Only the session knows what the node keeps.
            deleted_jobs: Vec::new(),
            spared_jobs: Vec::new(),
        }
    }

    /// The connected nodes of a job's cluster, and as whom they may read what it wrote to storage
    /// that they share: whether as root, else by which name.
    pub fn readers_of(&self, job: &Job) -> (Vec<&Node>, bool, String) {
        let cluster = cluster_of(job);
        let nodes = nodes_of(self, cluster).filter(|node| is_live(node));
        let workspace = self.workspaces.get(workspace_of(&job.name));
        let user = self.clusters.get(cluster).map(node_class::user_of);
        (
            nodes.collect(),
            workspace.is_some_and(|workspace| self.runs_as_root(workspace, job)),
            user.unwrap_or_default().to_owned(),
        )
    }

    /// A path of a job as nodes know it that the job was not on: below the job's own volumes those
    /// are the directories behind them. `None`: they do not have them.
    pub fn path_elsewhere(&self, job: &Job, path: &str) -> Option<String> {
        let root = ["$AZ_BATCHAI_JOB_MOUNT_ROOT", "${AZ_BATCHAI_JOB_MOUNT_ROOT}"];
        let Some(below) = root.iter().find_map(|root| path.strip_prefix(root)) else {
            let is_own = path.contains("AZ_BATCHAI_JOB") || self.own_volume_of(job, path).is_some();
            return (!is_own).then(|| path.to_owned());
        };
        let below = below.trim_start_matches('/');
        let workspace = self.workspaces.get(workspace_of(&job.name))?;
        let mounts = self.mounts_of(job)?;
        let volumes = self.volumes_or_gaps(workspace, &mounts, "mountVolumes");
        let found = volumes.into_iter().find_map(|volume| {
            let rest = below.strip_prefix(volume.relative_mount_path.trim_matches('/'))?;
            let is_below = rest.is_empty() || rest.starts_with('/');
            match volume.source.filter(|_| is_below)? {
                volume::Source::HostPath(path) => Some(format!("{path}{rest}")),
                volume::Source::Nfs(_)
                | volume::Source::MountCommand(_)
                | volume::Source::Remote(_) => None,
            }
        });
        found.filter(|path| !path.contains('$'))
    }

    /// What the node is to be set up for. One that leaves keeps its mounts until its last attempt
    /// is gone.
    fn setup_order(&self, name: &str) -> Option<NodeSetupOrder> {
        let node = self.nodes.get(name)?;
        let status = node.setup.as_ref()?;
        if node.leaving && !self.is_busy(name) {
            return None;
        }
        let cluster = self.clusters.get(&node.cluster)?;
        let setup = cluster.node_setup.as_ref()?;
        let mut volumes = self.cluster_volumes(cluster);
        // The agent gives the setup task only read-only stores, but knows no other binding.
        volumes.retain(|volume| {
            !(bucket_of(volume).is_some_and(|bucket| bucket.options.read_only)
                && self.is_writable_bucket(volume))
        });
        Some(NodeSetupOrder {
            cluster: cluster.name.clone(),
            cluster_uid: cluster.uid.clone(),
            epoch: status.epoch,
            volumes,
            setup_task: setup.setup_task.clone(),
            path_segment: format!("{}/{}", cluster.name, cluster.uid),
            shortcoming: String::new(),
        })
    }

    fn assignment(&self, node: &str, job: &Job) -> Option<Assignment> {
        let attempt = job.attempts.last()?;
        let position = attempt.nodes.iter().position(|n| n.node == node)?;
        let mine = &attempt.nodes[position];
        if !node_is_involved(attempt, phase_of(mine)) {
            return None;
        }
        let job_name: JobName = job.name.parse().ok()?;
        let workspace = self.workspaces.get(&job_name.workspace().to_string())?;
        let stored = self.jobs.spec(&job.name)?;
        let mounts = stored.mounts.clone();
        let mut spec = expand(stored, Some(workspace));
        if phase_of(mine) <= AttemptNodePhase::Preparing {
            inputs::add_successes(self, job, &mut spec);
        }
        let cluster_name = self.cluster_on(node, job);
        let cluster = self.clusters.get(cluster_name);
        let mut cluster_volumes = cluster.map_or_else(Vec::new, |it| self.cluster_volumes(it));
        cluster_volumes.retain(|volume| self.job_gets(job, workspace_of(cluster_name), volume));
        let mut job_volumes = spec
            .mount_volumes
            .as_ref()
            .map(|mounts| self.volumes_or_gaps(workspace, mounts, "mountVolumes"))
            .unwrap_or_default();
        for volume in &mut job_volumes {
            let mut mounts = mounts.iter();
            let own = mounts.find(|it| it.path.trim_matches('/') == volume.relative_mount_path);
            volume.refresh_seconds = own.and_then(|mount| mount.refresh_seconds);
        }
        let mut inputs = inputs::order(self, job, &mut job_volumes);
        if phase_of(mine) <= AttemptNodePhase::Preparing {
            inputs::hide_outdated(self, &spec, node, &mut inputs);
        }
        let (_, earlier) = job.attempts.split_last()?;
        let image = resolve::image(workspace, &spec).unwrap_or_default();
        Some(Assignment {
            job: job.name.clone(),
            uid: job.uid.clone(),
            attempt: attempt.number,
            epoch: epoch_of(attempt, mine),
            phase: phase_for(attempt, mine).into(),
            nodes: attempt.nodes.iter().map(without_status).collect(),
            node_index: u32::try_from(position).ok()?,
            path_segment: job.job_output_directory_path_segment.clone(),
            cluster_volumes,
            job_volumes,
            run_as_root: self.runs_as_root(workspace, job),
            rendezvous_port: port(attempt, attempt.nodes.first()),
            cluster: cluster_name.to_owned(),
            // The session knows the usual time, which is a setting of the leader.
            stop_grace_ms: 0,
            task_user: cluster.map_or_else(String::new, |c| node_class::user_of(c).to_owned()),
            image_order: images::order(self, job, mine, &image).map(Box::new),
            image,
            step_images: of_steps(job).into_iter().cloned().collect(),
            image_bindings: match spec.slurm_settings {
                Some(_) => workspace.image_bindings.clone(),
                None => Vec::new(),
            },
            stop_cause: match spec.slurm_settings {
                Some(_) => crate::model::attempt::stop_cause(attempt).into(),
                None => 0,
            },
            upload_wait_seconds: uploads::wait_seconds(attempt, mine, ran_too_long(attempt)),
            interconnect: cluster.and_then(|c| c.interconnect.clone()),
            endpoints: self.endpoints(attempt),
            master_ended: attempt
                .nodes
                .first()
                .is_some_and(|master| phase_of(master) == AttemptNodePhase::Exited),
            spec: Some(spec),
            shortcoming: String::new(),
            user: job.user.clone(),
            signals: attempt.signals.clone(),
            idle_warning_seconds: self.idle_warning_seconds(job, phase_of(mine)),
            idle_notice: crate::rules::idle_gpus::notice(attempt),
            is_suspended: self.is_suspended(attempt),
            kill_after_ms: 0,
            preparation_seconds: longest_preparation(attempt).unwrap_or(0),
            number: job.number,
            continuation: job.continuation.clone(),
            inputs,
            previous_node: previous_node(job, trial::without_stopped(earlier))
                .unwrap_or_default()
                .to_owned(),
            array: job.array.clone(),
            peers: peers::order(self, job, attempt),
            restart_count: restart_count(job),
            registry_logins: Vec::new(),
            follows_trial: output_reset::follows_trial(job),
            output_reset: output_reset::order(job, mine).into(),
            earlier_logs: earlier_logs::to_rename(job, position),
        })
    }

    /// Whether a node needs the script and the environment of its job: it is the first node, and
    /// has yet to start the script.
    pub fn needs_script(&self, assignment: &Assignment) -> bool {
        use AttemptNodePhase::{Prepared, Preparing, Unspecified};
        let job = self.jobs.open(&assignment.job);
        let first = job.and_then(|job| job.attempts.last()?.nodes.first());
        assignment.node_index == 0
            && assignment.phase() != AttemptPhase::Stop
            && (assignment.spec.iter()).any(|spec| spec.slurm_settings.is_some())
            && first.is_some_and(|it| matches!(phase_of(it), Unspecified | Preparing | Prepared))
    }

    /// Where the nodes of an attempt reach each other. A single node needs no endpoints.
    fn endpoints(&self, attempt: &Attempt) -> Vec<Endpoint> {
        if attempt.nodes.len() < 2 {
            return Vec::new();
        }
        let endpoint = |node: &AttemptNode| Endpoint {
            agent_address: self
                .nodes
                .get(&node.node)
                .map(|known| known.agent_address.clone())
                .unwrap_or_default(),
            port: port(attempt, Some(node)),
        };
        attempt.nodes.iter().map(endpoint).collect()
    }

    fn cluster_volumes(&self, cluster: &Cluster) -> Vec<Volume> {
        let owner = self.workspaces.get(workspace_of(&cluster.name));
        match owner.zip(resolve::cluster_mounts(cluster)) {
            Some((owner, mounts)) => self.volumes_or_gaps(owner, mounts, resolve::CLUSTER_MOUNTS),
            None => Vec::new(),
        }
    }

    /// Bindings were complete when the job was created. Should one have gone since, the node gets a
    /// volume without a source, and fails the attempt with the name of the mount instead of running
    /// without its data.
    fn volumes_or_gaps(
        &self,
        workspace: &trainyard_proto::v1::Workspace,
        mounts: &MountVolumes,
        prefix: &str,
    ) -> Vec<Volume> {
        resolve::volumes(self, workspace, mounts, prefix).unwrap_or_else(|violations| {
            violations
                .into_iter()
                .map(|v| Volume {
                    relative_mount_path: v.field,
                    ..Volume::default()
                })
                .collect()
        })
    }
}

/// The port that a node has found, once every node is past the barrier.
fn port(attempt: &Attempt, node: Option<&AttemptNode>) -> u32 {
    if attempt.phase() != AttemptPhase::Run {
        return 0;
    }
    node.and_then(|n| n.status.as_ref())
        .map_or(0, |s| s.rendezvous_port)
}

fn without_status(node: &AttemptNode) -> AttemptNode {
    AttemptNode {
        status: None,
        ..node.clone()
    }
}

/// The seconds that the slowest of the attempt's first nodes took to prepare, once all are known.
fn longest_preparation(attempt: &Attempt) -> Option<u32> {
    let nodes = attempt.nodes.iter();
    let mut first = nodes.filter(|node| node.epoch == 0 && !crate::model::attempt::is_vacant(node));
    first.try_fold(0, |longest, node| {
        let seconds = node.status.as_ref()?.preparation_seconds;
        (seconds > 0).then_some(seconds.max(longest))
    })
}
