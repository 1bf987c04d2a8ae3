//! The whole state, and the indexes derived from it.
//!
//! Resources are kept as protocol messages, in maps ordered by resource name. The indexes (queues, holdings,
//! members of clusters) can always be rebuilt from them and are never part of a snapshot. Only [`State::apply`]
//! changes a state.
//!
//! The resources live in persistent maps: a copy of all of them costs nothing, and whoever writes copies only the few
//! neighbours that a copy still shares. So a snapshot can be captured at any size and encoded while entries are applied. The
//! indexes are ordinary maps.
//!
//! `access`, `certificates` and `placement` import the state although it holds their tables: each keeps a table beside the methods of
//! [`State`] that maintain it, so that its fields stay private.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use trainyard_proto::store::v1::{QueueReservations, Recovery};
use trainyard_proto::v1::{
    Cluster, ExecutionState, Experiment, FileServer, Job, Node, NodeClass, ProvisioningState,
    Quota, SiteSettings, Workspace,
};
use trainyard_shared::job::accessors::has_ended;

use crate::access::Access;
use crate::attempt::missing_nodes;
use crate::capacity::Holding;
use crate::certificates::Certificates;
use crate::checks::FailedChecks;
use crate::facts::{
    EndKey, QueueKey, cluster_of, clusters_of, end_key, is_over, is_selective, is_startable,
    queue_key, workspace_of,
};
use crate::jobs::JobTable;
use crate::kept::Kept;
use crate::ledger::{Habits, Ledger, Spent};
use crate::levels::Level;
use crate::nodes::NodeTable;
use crate::placement::{Fleet, Line, Run};
use crate::requests::Requests;
use crate::runs::Runs;
use crate::similar::SimilarTable;
use crate::variables::Variables;

/// The state at one index of the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct State {
    pub(crate) index: u64,
    pub(crate) level: Level,
    pub(crate) workspaces: OrdMap<String, Workspace>,
    pub(crate) clusters: OrdMap<String, Cluster>,
    pub(crate) file_servers: OrdMap<String, FileServer>,
    pub(crate) experiments: OrdMap<String, Experiment>,
    pub(crate) jobs: JobTable,
    pub(crate) nodes: NodeTable,
    pub(crate) quotas: OrdMap<String, Quota>,
    pub(crate) node_classes: OrdMap<String, NodeClass>,
    pub(crate) usage: Ledger,
    pub(crate) requests: Requests,
    /// Sealed secrets by resource name, of clusters and of jobs that are not over.
    pub(crate) secrets: OrdMap<String, Arc<[u8]>>,
    pub(crate) similar: SimilarTable,
    pub(crate) access: Access,
    pub(crate) certificates: Certificates,
    pub(crate) site_settings: Option<SiteSettings>,
    /// See [`State::earlier_lease_ms`].
    pub(crate) earlier_lease_ms: u64,
    pub(crate) recovery: Option<Recovery>,
    /// By cluster.
    pub(crate) queue_reservations: OrdMap<String, QueueReservations>,
    pub(crate) indexes: Indexes,
}

/// Derived from the resources; see [`State::rebuild_indexes`].
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Indexes {
    /// Jobs that could start now, by cluster. A job that names several clusters is in the queue of each.
    pub(crate) queues: BTreeMap<String, BTreeMap<QueueKey, Kept>>,
    /// The same jobs as placement reads them.
    pub(crate) lines: BTreeMap<String, Line>,
    /// The queued jobs that have hardware requirements.
    pub(crate) selective: BTreeMap<String, BTreeSet<QueueKey>>,
    /// What attempts hold of each node, by node and job. No entry: the node is free.
    pub(crate) holdings: BTreeMap<String, BTreeMap<String, Holding>>,
    /// Nodes of each cluster.
    pub(crate) cluster_nodes: BTreeMap<String, BTreeSet<String>>,
    /// The same nodes as placement reads them. Brought up to date at the end of each command.
    pub(crate) fleets: BTreeMap<String, Fleet>,
    /// How many of them are leaving, if any are.
    pub(crate) leaving: BTreeMap<String, usize>,
    /// Nodes on which checks fail.
    pub(crate) failed_checks: FailedChecks,
    /// Nodes that are kept for some for a time. As up to date as `fleets`.
    pub(crate) reserved: BTreeSet<String>,
    /// Nodes that are quarantined or on probation. As up to date as `fleets`.
    pub(crate) quarantined: BTreeSet<String>,
    /// Nodes that no cluster holds.
    pub(crate) pool: BTreeSet<String>,
    /// Jobs whose latest attempt has not ended, and what they hold.
    pub(crate) runs: Runs,
    /// Jobs that run without some of the nodes that they asked for, and would take others.
    pub(crate) short: BTreeSet<String>,
    /// Jobs of each cluster that have not ended. A queued job belongs to all of its clusters.
    pub(crate) unfinished: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// Managed file servers of each node.
    pub(crate) exports: BTreeMap<String, BTreeSet<String>>,
    /// Jobs of each workspace that are queued, whatever they wait for.
    pub(crate) waiting: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// Jobs of each workspace of which nothing runs any more, by their end. Names are shared with the table of jobs.
    pub(crate) finished: BTreeMap<String, BTreeMap<EndKey, Arc<str>>>,
    /// Workspaces and experiments that are being deleted.
    pub(crate) deleting: BTreeSet<String>,
    /// Jobs that wait for each job.
    pub(crate) dependents: BTreeMap<String, BTreeSet<String>>,
    /// GPU-hours that ended attempts used in the present periods of the limits.
    pub(crate) spent: Spent,
    /// What users had lately and how long their jobs took.
    pub(crate) habits: Habits,
}

impl State {
    /// Index of the entry of the log that was applied last; 0 for an empty state.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The feature level of the group: commands up to it may be written.
    pub fn feature_level(&self) -> Level {
        self.level
    }

    /// The resources as they are now, for [`State::to_snapshot`] at leisure: cheap at any size. It has no indexes, so that it
    /// answers no questions.
    pub fn capture(&self) -> Self {
        Self {
            index: self.index,
            level: self.level,
            workspaces: self.workspaces.clone(),
            clusters: self.clusters.clone(),
            file_servers: self.file_servers.clone(),
            experiments: self.experiments.clone(),
            jobs: self.jobs.capture(),
            nodes: self.nodes.clone(),
            quotas: self.quotas.clone(),
            node_classes: self.node_classes.clone(),
            usage: self.usage.clone(),
            requests: self.requests.capture(),
            secrets: self.secrets.clone(),
            similar: self.similar.clone(),
            access: self.access.clone(),
            certificates: self.certificates.clone(),
            site_settings: self.site_settings,
            earlier_lease_ms: self.earlier_lease_ms,
            recovery: self.recovery,
            queue_reservations: self.queue_reservations.clone(),
            indexes: Indexes::default(),
        }
    }

    /// Computes all indexes from the resources except for jobs, each of which [`State::add_job`] adds. Used while a snapshot is
    /// read.
    pub(crate) fn rebuild_indexes(&mut self) {
        self.indexes = Indexes::default();
        for (name, node) in self.nodes.iter() {
            self.indexes.failed_checks.insert(node);
            if node.leaving {
                *self
                    .indexes
                    .leaving
                    .entry(node.cluster.clone())
                    .or_default() += 1;
            }
            if node.cluster.is_empty() {
                self.indexes.pool.insert(name.clone());
            } else {
                self.indexes
                    .cluster_nodes
                    .entry(node.cluster.clone())
                    .or_default()
                    .insert(name.clone());
            }
        }
        let going = |state: ProvisioningState| state == ProvisioningState::Deleting;
        for (name, workspace) in &self.workspaces {
            if going(workspace.provisioning_state()) {
                self.indexes.deleting.insert(name.clone());
            }
        }
        for (name, experiment) in &self.experiments {
            if going(experiment.provisioning_state()) {
                self.indexes.deleting.insert(name.clone());
            }
        }
        let servers: Vec<String> = self.file_servers.keys().cloned().collect();
        for name in servers {
            self.index_export(&name, true);
        }
    }

    /// Brings the indexes up to date with one job, after any change of it, and seals it if it is over.
    pub(crate) fn index_job(&mut self, name: &str) {
        if let Some((name, job)) = self.jobs.entry(name) {
            self.note_job(&name, job);
        }
    }

    /// Adds a job to the table and to the indexes, as [`State::index_job`] does.
    pub(crate) fn add_job(&mut self, job: Kept, variables: Variables) {
        let name = self.jobs.insert(job.clone(), variables);
        self.note_job(&name, job);
    }

    fn note_job(&mut self, name: &Arc<str>, kept: Kept) {
        let job = kept.model();
        let waits = job.execution_state() == ExecutionState::Queued;
        set_name(&mut self.indexes.waiting, workspace_of(name), name, waits);
        let was_live = self.indexes.runs.update(name, job);
        let over = is_over(job);
        if over {
            self.indexes
                .finished
                .entry(workspace_of(name).to_owned())
                .or_default()
                .insert(end_key(job), Arc::clone(name));
        }
        for dependency in &job.waiting_for {
            set_member(&mut self.indexes.dependents, dependency, name, true);
        }
        let key = kept.queue_key();
        for cluster in clusters_of(job) {
            let belongs = waits || !has_ended(job) && cluster == cluster_of(job);
            set_name(&mut self.indexes.unfinished, cluster, name, belongs);
            if is_startable(job) {
                self.indexes.add_to_queue(cluster, key, &kept);
            } else {
                self.indexes.remove_from_queue(cluster, &key);
            }
        }
        if let Some(attempt) = job.attempts.last() {
            if missing_nodes(attempt) > 0 {
                self.indexes.short.insert(name.to_string());
            } else {
                self.indexes.short.remove(&**name);
            }
            let run = Run::of(name, job, || self.indexes.runs.user(job));
            for part in &attempt.nodes {
                let spec = job.spec.as_ref();
                match spec.and_then(|spec| Holding::of(spec, attempt, part, &run)) {
                    Some(holding) => {
                        let held = self.indexes.holdings.entry(part.node.clone());
                        held.or_default().insert(name.to_string(), holding);
                    }
                    None => remove_holding(&mut self.indexes.holdings, &part.node, name),
                }
                self.nodes.touch(&part.node);
            }
        }
        if was_live {
            self.record_usage(name);
        }
        if over {
            // Whoever holds it would make a copy necessary.
            drop(kept);
            self.jobs.seal(name);
            // Nobody needs them any more.
            self.secrets.remove(&**name);
        }
    }

    /// Takes a job that waits out of what is ordered by its cluster and priority, which are about to change. [`State::index_job`] puts it
    /// back.
    pub(crate) fn leave_queue(&mut self, name: &str) {
        if let Some((name, job)) = self.jobs.entry(name) {
            for cluster in clusters_of(job.model()) {
                self.indexes.remove_from_queue(cluster, &job.queue_key());
                set_name(&mut self.indexes.unfinished, cluster, &name, false);
            }
        }
    }

    /// Takes a job that is over back among those that may change. [`State::index_job`] must follow.
    pub(crate) fn reopen_job(&mut self, name: &str) {
        if let Some((_, job)) = self.jobs.entry(name) {
            self.forget_end(name, &job);
        }
        self.jobs.unseal(name);
    }

    fn forget_end(&mut self, name: &str, job: &Job) {
        let workspace = workspace_of(name);
        if let Some(ends) = self.indexes.finished.get_mut(workspace) {
            ends.remove(&end_key(job));
            if ends.is_empty() {
                self.indexes.finished.remove(workspace);
            }
        }
    }

    /// Keeps the sealed secrets of a resource, if it has any.
    pub(crate) fn keep_secrets(&mut self, resource: &str, sealed: &Arc<[u8]>) {
        if !sealed.is_empty() {
            self.secrets.insert(resource.to_owned(), Arc::clone(sealed));
        }
    }

    /// Everything that has secrets, with them as they are sealed.
    pub fn all_sealed_secrets(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.secrets
            .iter()
            .map(|(resource, sealed)| (resource.as_str(), sealed.as_ref()))
    }

    /// The sealed secrets of a cluster, or of a job that may still run.
    pub fn sealed_secrets(&self, resource: &str) -> Option<&[u8]> {
        self.secrets.get(resource).map(AsRef::as_ref)
    }

    /// Takes a job out of the state and all indexes.
    pub(crate) fn remove_job(&mut self, name: &str) {
        self.indexes.short.remove(name);
        if self.indexes.runs.contains(name) {
            self.record_usage(name);
        }
        self.secrets.remove(name);
        let Some(job) = self.jobs.remove(name) else {
            return;
        };
        for dependency in &job.waiting_for {
            set_member(&mut self.indexes.dependents, dependency, name, false);
        }
        let key = Arc::from(name);
        for cluster in clusters_of(&job) {
            self.indexes.remove_from_queue(cluster, &queue_key(&job));
            set_name(&mut self.indexes.unfinished, cluster, &key, false);
        }
        set_name(&mut self.indexes.waiting, workspace_of(name), &key, false);
        self.indexes.runs.remove(&key, &job);
        self.forget_end(name, &job);
        if let Some(attempt) = job.attempts.last() {
            for node in &attempt.nodes {
                remove_holding(&mut self.indexes.holdings, &node.node, name);
                self.nodes.touch(&node.node);
            }
        }
    }

    /// Marks a node that leaves its cluster, or takes the mark away.
    pub(crate) fn set_leaving(&mut self, node_name: &str, leaving: bool) {
        let Some(node) = self.nodes.get_mut(node_name) else {
            return;
        };
        if node.leaving != leaving {
            node.leaving = leaving;
            self.indexes.count_leaving(&node.cluster, leaving);
        }
    }

    /// How many nodes a cluster holds and keeps, and how many are leaving it.
    pub(crate) fn node_counts(&self, cluster: &str) -> (usize, usize) {
        let held = self.indexes.cluster_nodes.get(cluster);
        let leaving = self.indexes.leaving.get(cluster).copied().unwrap_or(0);
        (held.map_or(0, BTreeSet::len) - leaving, leaving)
    }

    /// Moves a node between clusters; an empty name is the pool.
    pub(crate) fn move_node(&mut self, node_name: &str, cluster: &str) {
        let Some(node) = self.nodes.get_mut(node_name) else {
            return;
        };
        self.indexes.failed_checks.remove(node);
        let from = std::mem::replace(&mut node.cluster, cluster.to_owned());
        self.indexes.failed_checks.insert(node);
        if node.leaving {
            self.indexes.count_leaving(&from, false);
            self.indexes.count_leaving(cluster, true);
        }
        self.leave_fleet(&from, node_name);
        if from.is_empty() {
            self.indexes.pool.remove(node_name);
        } else {
            set_member(&mut self.indexes.cluster_nodes, &from, node_name, false);
        }
        if cluster.is_empty() {
            self.indexes.pool.insert(node_name.to_owned());
        } else {
            set_member(&mut self.indexes.cluster_nodes, cluster, node_name, true);
        }
    }
}

/// The nodes that a cluster holds, in order of name.
pub(crate) fn nodes_of<'a>(state: &'a State, cluster: &str) -> impl Iterator<Item = &'a Node> {
    state
        .indexes
        .cluster_nodes
        .get(cluster)
        .into_iter()
        .flatten()
        .filter_map(|name| state.nodes.get(name))
}

/// Whether a job of another user is near either end of the cluster's queue.
pub(crate) fn another_user_waits(state: &State, cluster: &str, user: &str) -> bool {
    const SEARCHED: usize = 256;
    state.indexes.queues.get(cluster).is_some_and(|queue| {
        let (first, last) = (queue.values(), queue.values().rev());
        let mut jobs = first.take(SEARCHED).chain(last.take(SEARCHED));
        jobs.any(|job| job.model().user != user)
    })
}

fn set_member(map: &mut BTreeMap<String, BTreeSet<String>>, key: &str, value: &str, present: bool) {
    if present {
        map.entry(key.to_owned())
            .or_default()
            .insert(value.to_owned());
    } else if let Some(set) = map.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            map.remove(key);
        }
    }
}

/// As [`set_member`], for names that are shared with the table of jobs.
fn set_name(
    map: &mut BTreeMap<String, BTreeSet<Arc<str>>>,
    key: &str,
    name: &Arc<str>,
    present: bool,
) {
    match map.get_mut(key) {
        Some(names) if present => {
            names.insert(Arc::clone(name));
        }
        Some(names) => {
            names.remove(name);
            if names.is_empty() {
                map.remove(key);
            }
        }
        None if present => {
            map.insert(key.to_owned(), BTreeSet::from([Arc::clone(name)]));
        }
        None => {}
    }
}

impl Indexes {
    fn add_to_queue(&mut self, cluster: &str, key: QueueKey, job: &Kept) {
        self.note_selective(cluster, job);
        let old = match self.queues.get_mut(cluster) {
            Some(jobs) => jobs.insert(key, job.clone()),
            None => self
                .queues
                .entry(cluster.to_owned())
                .or_default()
                .insert(key, job.clone()),
        };
        let line = match self.lines.get_mut(cluster) {
            Some(line) => line,
            None => self.lines.entry(cluster.to_owned()).or_default(),
        };
        if let Some(old) = old {
            line.remove(&old);
        }
        line.insert(job);
    }

    /// Notes a job of the cluster's queue if it has hardware requirements.
    pub(crate) fn note_selective(&mut self, cluster: &str, job: &Kept) {
        if is_selective(job.model()) {
            let jobs = self.selective.entry(cluster.to_owned()).or_default();
            jobs.insert(job.queue_key());
        }
    }

    /// Takes a job out of what waits for nodes, if it is there.
    pub(crate) fn remove_from_queue(&mut self, cluster: &str, key: &QueueKey) {
        let Some(queue) = self.queues.get_mut(cluster) else {
            return;
        };
        let Some(job) = queue.remove(key) else {
            return;
        };
        if queue.is_empty() {
            self.queues.remove(cluster);
        }
        if let Some(jobs) = self.selective.get_mut(cluster) {
            jobs.remove(key);
            if jobs.is_empty() {
                self.selective.remove(cluster);
            }
        }
        if let Some(line) = self.lines.get_mut(cluster) {
            line.remove(&job);
            if line.is_empty() {
                self.lines.remove(cluster);
            }
        }
    }

    fn count_leaving(&mut self, cluster: &str, more: bool) {
        let count = self.leaving.entry(cluster.to_owned()).or_default();
        if more {
            *count += 1;
        } else {
            *count -= 1;
        }
        if *count == 0 {
            self.leaving.remove(cluster);
        }
    }
}

fn remove_holding(
    holdings: &mut BTreeMap<String, BTreeMap<String, Holding>>,
    node: &str,
    job: &str,
) {
    if let Some(held) = holdings.get_mut(node) {
        held.remove(job);
        if held.is_empty() {
            holdings.remove(node);
        }
    }
}
