//! Creates, scales and deletes clusters.
//!
//! Placement's plan moves nodes from the pool into a cluster. A node returns to the pool when
//! nothing of the cluster is left on it. A cluster is never removed while it holds a node.

use trainyard_proto::v1::{
    Cluster, DeleteClusterResponse, NodeDeallocationOption, ProvisioningState,
};
use trainyard_shared::names::ClusterName;
use trainyard_shared::validate;
use trainyard_store::v1::{CreateCluster, Delete, TerminateCause, UpdateCluster};

use crate::apply::context::{Applied, Context, Prepared, check_etag, parse, paths_of, required};
use crate::model::job::workspace_of;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::quota::most_nodes;
use crate::rules::{idle_gpus, job_limits, node_class, resolve, scaling, teams};
use crate::state::State;

/// Path of a cluster's scheduling policy in an update.
const POLICY: &str = "scheduling_policy";

/// Jobs that the answer to a forced deletion names.
const NAMED_JOBS: usize = 100;

impl State {
    /// The checking half of [`State::create_cluster`]; changes nothing.
    pub(super) fn prepare_cluster(
        &self,
        context: &Context,
        command: &CreateCluster,
    ) -> Result<Prepared<Cluster>, Refusal> {
        let wanted = required(&command.cluster, "cluster")?;
        let parsed = parse::<ClusterName>(&wanted.name)?;
        let name = parsed.to_string();
        let find = |s: &Self, n: &str| {
            s.cluster(n)
                .map(|c| (c.uid.clone(), Reply::Cluster(Box::new(c))))
        };
        if let Some(reply) = self.replay(&command.request_id, &name, find) {
            return reply.map(|made| Prepared::Made(Box::new(made)));
        }
        self.parent_workspace(&parsed.workspace())?;
        if self.clusters.contains_key(&name) {
            return Err(Refusal::already_exists(&name));
        }
        let mounts = resolve::cluster_mounts(wanted);
        let workspace = self.workspaces.get(&parsed.workspace().to_string());
        if let Some((mounts, workspace)) = mounts.zip(workspace) {
            resolve::volumes(self, workspace, mounts, resolve::CLUSTER_MOUNTS)
                .map_err(|violations| Refusal::invalid(&name, violations))?;
        }
        self.admit_cluster(&name, most_nodes(wanted))?;
        let mut cluster = wanted.clone();
        if let Some(policy) = &mut cluster.idle_gpu_policy {
            self.resolve_exemptions(&name, policy)?;
        }
        cluster.shared_with.clear();
        cluster.shared_since.clear();
        cluster.unshared_from.clear();
        cluster.watches_by_default = self.level.has(Feature::WATCHED_CLUSTERS);
        cluster.creation_time = Some(context.now);
        cluster.allocation_state_transition_time = Some(context.now);
        cluster.set_provisioning_state(ProvisioningState::Succeeded);
        cluster.etag = context.etag();
        cluster.sequence = context.index;
        cluster.node_class = self
            .declared_class(&cluster.vm_size)
            .map_or_else(|| cluster.vm_size.clone(), |c| node_class::id(c).to_owned());
        if let Some(setup) = cluster
            .node_setup
            .as_mut()
            .and_then(|s| s.setup_task.as_mut())
        {
            setup.std_out_err_path_suffix = format!("{name}/{}", cluster.uid);
        }
        let initial = scaling::auto(&cluster).map_or(0, |auto| auto.initial_node_count);
        cluster.target_node_count = scaling::first_goal(&cluster, initial);
        Ok(Prepared::New(Box::new(cluster)))
    }

    pub(super) fn create_cluster(
        &mut self,
        context: &mut Context,
        command: &CreateCluster,
    ) -> Applied {
        let cluster = match self.prepare_cluster(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(cluster) => cluster,
        };
        let name = cluster.name.clone();
        self.requests
            .remember(&command.request_id, &name, &cluster.uid);
        self.keep_secrets(&name, &command.secrets.as_slice().into());
        self.clusters.insert(name.clone(), (*cluster).clone());
        self.settle_default_cluster(context, workspace_of(&name));
        self.settle_cluster(context, &name);
        Ok(Reply::Cluster(
            self.cluster(&name).map_or(cluster, Box::new),
        ))
    }

    /// Changes the scale settings, from manual to auto-scale and back at any time, the scheduling
    /// policy and the limits for jobs.
    pub(super) fn update_cluster(
        &mut self,
        context: &mut Context,
        command: &UpdateCluster,
    ) -> Applied {
        let wanted = required(&command.cluster, "cluster")?;
        let name = &wanted.name;
        let current = Refusal::if_missing(self.clusters.get(name), name)?;
        check_etag(name, &wanted.etag, &current.etag)?;
        if scaling::is_deleting(current) {
            let text = format!(
                "{name} is being deleted; wait until the deletion finishes, then create it again"
            );
            return Err(Refusal::precondition(name, text));
        }
        let paths = paths_of(&command.update_mask);
        let scales =
            |path: &String| path == "scale_settings" || path.starts_with("scale_settings.");
        let is_limit = |path: &String| {
            job_limits::PATHS.contains(&path.as_str())
                || job_limits::STALL_PATHS.contains(&path.as_str())
        };
        let is_idle = |path: &String| idle_gpus::PATHS.contains(&path.as_str());
        let is_known =
            |path: &String| is_idle(path) || scales(path) || is_limit(path) || path == POLICY;
        if let Some(path) = paths.iter().find(|path| !is_known(path)) {
            let text = format!(
                "{path} of a cluster cannot be changed; only scale_settings and scheduling_policy can be changed"
            );
            return Err(Refusal::invalid_field(name, "update_mask", text));
        }
        let is_named = |path: &str| paths.iter().any(|named| named == path);
        let limits = job_limits::updated(current.job_limits, wanted.job_limits, is_named);
        let (before, given) = (&current.idle_gpu_policy, &wanted.idle_gpu_policy);
        let mut idle_policy = idle_gpus::updated(before.as_ref(), given.as_ref(), is_named);
        if let Some(policy) = &mut idle_policy {
            self.resolve_exemptions(name, policy)?;
        }
        let violations = validate::cluster(&Cluster {
            idle_gpu_policy: idle_policy.clone(),
            job_limits: limits,
            ..Cluster::default()
        });
        if !violations.is_empty() {
            return Err(Refusal::invalid(name, violations));
        }
        let scale = paths.is_empty() || paths.iter().any(scales);
        let changed = Cluster {
            scale_settings: wanted.scale_settings,
            ..current.clone()
        };
        if scale {
            self.admit_nodes(name, most_nodes(current), most_nodes(&changed))?;
        }
        let held = u32::try_from(self.node_counts(name).0).unwrap_or(u32::MAX);
        let goal = scaling::first_goal(&changed, held);
        if let Some(cluster) = self.clusters.get_mut(name) {
            if scale {
                cluster.scale_settings = changed.scale_settings;
                cluster.target_node_count = goal;
                cluster.follows_jobs = true;
                if scaling::takes_all(cluster) && cluster.vm_size.is_empty() {
                    cluster.node_class.clear();
                }
            }
            if paths.iter().any(|path| path == POLICY) {
                cluster.scheduling_policy = wanted.scheduling_policy;
            }
            cluster.job_limits = limits;
            cluster.idle_gpu_policy = idle_policy;
            cluster.etag = context.etag();
        }
        if paths.iter().any(is_idle) {
            self.idle_policy_changed(context, name);
        }
        self.settle_cluster(context, name);
        Ok(self
            .cluster(name)
            .map_or(Reply::None, |c| Reply::Cluster(Box::new(c))))
    }

    /// Refused while jobs have not ended, unless forced: then queued jobs fail, running ones are
    /// ended, and the cluster is `deleting` until its nodes are free. A repeat is without effect.
    pub(super) fn delete_cluster(&mut self, context: &mut Context, command: &Delete) -> Applied {
        let name = &command.name;
        let current = Refusal::if_missing(self.clusters.get(name), name)?;
        check_etag(name, &command.etag, &current.etag)?;
        let jobs = self.indexes.unfinished.get(name).into_iter().flatten();
        let jobs: Vec<_> = jobs.filter(|job| !self.can_do_without(job, name)).collect();
        if let Some(first) = jobs.first()
            && !command.force
            && !scaling::is_deleting(current)
        {
            let text = format!(
                "{} jobs on {name} have not ended, {first} among them; cancel them, wait for them, or force the deletion to cancel them",
                jobs.len()
            );
            return Err(Refusal::precondition(name, text));
        }
        let response = self.begin_cluster_deletion(context, name);
        Ok(Reply::ClusterDeleted(response))
    }

    /// Ends the jobs of a cluster and lets its nodes go; it vanishes with the last of both.
    pub(super) fn begin_cluster_deletion(
        &mut self,
        context: &mut Context,
        name: &str,
    ) -> DeleteClusterResponse {
        let mut response = DeleteClusterResponse::default();
        self.withdraw_cluster(context, name);
        let Some(cluster) = self.clusters.get_mut(name) else {
            return response;
        };
        cluster.set_provisioning_state(ProvisioningState::Deleting);
        cluster.etag = context.etag();
        for workspace in teams::of(cluster).map(str::to_owned).collect::<Vec<_>>() {
            self.settle_default_cluster(context, &workspace);
        }
        let jobs = self.indexes.unfinished.get(name).cloned();
        for job in jobs.unwrap_or_default() {
            let runs = self.indexes.runs.contains(&job);
            if !self.end_job(context, &job, TerminateCause::ClusterDeleted) {
                continue;
            }
            if runs {
                response.terminated_running_jobs += 1;
            } else {
                response.failed_queued_jobs += 1;
            }
            if response.jobs.len() < NAMED_JOBS {
                response.jobs.push(job.to_string());
            }
        }
        let nodes = self.indexes.cluster_nodes.get(name).cloned();
        for node in nodes.unwrap_or_default() {
            self.begin_leaving(context, &node, NodeDeallocationOption::Waitforjobcompletion);
        }
        self.settle_cluster(context, name);
        response
    }

    /// Call after any change of a cluster's target or nodes. Records whether it is steady, and
    /// removes a deleted cluster once its nodes and jobs are gone.
    pub(super) fn settle_cluster(&mut self, context: &mut Context, name: &str) {
        let Some(cluster) = self.clusters.get(name) else {
            return;
        };
        if scaling::is_deleting(cluster)
            && !self.indexes.cluster_nodes.contains_key(name)
            && !self.indexes.unfinished.contains_key(name)
        {
            self.clusters.remove(name);
            self.queue_reservations.remove(name);
            self.secrets.remove(name);
        } else {
            let state = self.allocation_state(cluster);
            if let Some(cluster) = self.clusters.get_mut(name)
                && cluster.allocation_state() != state
            {
                cluster.set_allocation_state(state);
                cluster.allocation_state_transition_time = Some(context.now);
                cluster.etag = context.etag();
            }
        }
        context.changed(Change::Cluster(name.to_owned()));
        context.changed(Change::Placement);
    }
}
