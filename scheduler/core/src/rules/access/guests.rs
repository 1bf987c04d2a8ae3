//! Limits what users see of a cluster that several workspaces use.
//!
//! Readers of a workspace may view the clusters that are shared with it, and their nodes. They see
//! neither the cluster's setup nor its errors, which can contain credentials. No one sees the name
//! of a job that they may not read.

use trainyard_proto::v1::watch_event::Resource;
use trainyard_proto::v1::{Cluster, Job, JobExplanation, Node, Role, WatchEvent};
use trainyard_shared::rpc::redact;

use crate::model::job::workspace_of;
use crate::rules::access::roles::Rights;
use crate::state::State;

/// What guests are told instead of the error of a node's setup.
const SETUP_FAILED: &str = "its setup failed; readers of the cluster's workspace can see why";

impl Rights<'_> {
    /// Hides the names of all jobs in the message that these rights do not allow to read.
    pub fn hide_jobs<M: prost::Name + Default>(self, message: &mut M) {
        if !self.read_all() {
            redact::in_message(message, &|job| self.read(job));
        }
    }

    fn read(self, resource: &str) -> bool {
        self.include(Role::Reader, workspace_of(resource))
    }

    /// Reduces a cluster to what these rights allow to see.
    pub fn limit_cluster(self, cluster: &mut Cluster) {
        if let Some(policy) = &mut cluster.idle_gpu_policy {
            let sees_users = self.read(&cluster.name);
            policy.exemptions.retain(|it| {
                if it.name.starts_with("users/") {
                    sees_users
                } else {
                    self.read(&it.name)
                }
            });
        }
        if !self.read(&cluster.name) {
            cluster.node_setup = None;
            cluster.user_account_settings = None;
            cluster.annotations.clear();
            cluster.errors.clear();
        }
    }

    /// Hides the jobs that the state of a job names, such as the one that it waits for. The
    /// specification stays as its user wrote it.
    pub fn limit_job(self, job: &mut Job) {
        let spec = job.spec.take();
        self.hide_jobs(job);
        job.spec = spec;
    }

    /// Hides the jobs that an event about a job or a node names.
    pub fn limit_event(self, event: &mut WatchEvent) {
        let mut resource = event.resource.take();
        self.hide_jobs(event);
        match &mut resource {
            Some(Resource::Job(job)) => self.limit_job(job),
            Some(Resource::Node(node)) => self.hide_jobs(node),
            _ => {}
        }
        event.resource = resource;
    }

    /// Reduces a node to what these rights allow to see.
    pub fn limit_node(self, node: &mut Node) {
        if !self.read(&node.cluster) {
            node.exports.clear();
            if let Some(setup) = node.setup.as_mut().filter(|it| !it.errors.is_empty()) {
                setup.errors.clear();
                SETUP_FAILED.clone_into(&mut node.state_reason);
            }
        }
        self.hide_jobs(node);
    }
}

impl State {
    /// Whether the resource is a cluster, or a node of one, that is shared with a workspace which
    /// these rights allow to read.
    pub fn is_shared_with_reader(&self, rights: Rights<'_>, resource: &str) -> bool {
        let node = self.nodes.get(resource);
        let cluster = self.clusters.get(node.map_or(resource, |it| &it.cluster));
        cluster.is_some_and(|it| it.shared_with.iter().any(|guest| rights.read(guest)))
    }

    /// Reduces the explanation of a job to what these rights allow to see.
    pub fn limit_explanation(&self, rights: Rights<'_>, explanation: &mut JobExplanation) {
        for problem in &mut explanation.node_problems {
            let node = self.nodes.get(&problem.node);
            let setup = node.filter(|it| !rights.read(&it.cluster));
            let setup = setup.and_then(|node| node.setup.as_ref());
            if setup.is_some_and(|setup| !setup.errors.is_empty()) {
                SETUP_FAILED.clone_into(&mut problem.message);
                problem.remedy.clear();
            }
        }
        rights.hide_jobs(explanation);
    }
}
