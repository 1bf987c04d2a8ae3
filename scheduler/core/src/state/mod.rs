//! Layer 2: the whole state, the indexes derived from it, and snapshots. May use only `model`.
//!
//! Resources are stored as protocol messages, in maps ordered by resource name. The indexes can
//! always be rebuilt from them and are never part of a snapshot. Only [`State::apply`] changes a
//! state. Higher layers add their own methods to [`State`].
//!
//! The resources are in persistent maps: copying all of them is nearly free, and a write copies
//! only the few entries that are still shared with a copy. So a snapshot of any size can be
//! captured, and encoded while entries are applied. The indexes are ordinary maps.

pub(crate) mod audit;
pub(crate) mod bulk_insert;
pub(crate) mod certificates;
pub(crate) mod history;
pub(crate) mod index;
pub(crate) mod indexing;
pub(crate) mod jobs;
pub(crate) mod ledger;
pub(crate) mod nodes;
pub(crate) mod notifications;
pub(crate) mod requests;
pub(crate) mod scripts;
pub(crate) mod snapshot;
pub(crate) mod usage;
pub(crate) mod users;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use trainyard_proto::v1::{
    Cluster, Experiment, FileServer, Job, Node, NodeClass, Quota, SiteSettings, Workspace,
};
use trainyard_store::v1::NodeRecord;
use trainyard_store::v1::{QueueReservations, Recovery};

use crate::model::levels::{Feature, Level};
use crate::model::replay::tables::{FailureTable, SimilarTable};
use crate::state::certificates::Certificates;
use crate::state::history::History;
use crate::state::index::Indexes;
use crate::state::jobs::JobTable;
use crate::state::ledger::Ledger;
use crate::state::nodes::NodeTable;
use crate::state::notifications::Notifications;
use crate::state::requests::Requests;
use crate::state::users::Access;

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
    /// The number that the latest job got, or 0.
    pub(crate) last_job_number: u32,
    pub(crate) nodes: NodeTable,
    pub(crate) quotas: OrdMap<String, Quota>,
    pub(crate) node_classes: OrdMap<String, NodeClass>,
    pub(crate) usage: Ledger,
    pub(crate) history: History,
    pub(crate) requests: Requests,
    /// Sealed secrets by resource name, of clusters, of subscriptions, of jobs that are not over,
    /// and see [`scripts`].
    pub(crate) secrets: OrdMap<String, Arc<[u8]>>,
    /// By node. Only the leader interprets them.
    pub(crate) node_records: OrdMap<String, NodeRecord>,
    /// This table and the next are empty from feature level 20 on.
    pub(crate) similar: SimilarTable,
    pub(crate) failures: FailureTable,
    pub(crate) access: Access,
    pub(crate) certificates: Certificates,
    pub(crate) site_settings: Option<SiteSettings>,
    /// See [`State::earlier_lease_ms`].
    pub(crate) earlier_lease_ms: u64,
    pub(crate) witness_sets: Arc<Vec<trainyard_proto::v1::WitnessSet>>,
    pub(crate) recovery: Option<Recovery>,
    pub(crate) pause: Option<trainyard_proto::v1::SitePause>,
    /// By cluster.
    pub(crate) queue_reservations: OrdMap<String, QueueReservations>,
    pub(crate) notifications: Notifications,
    pub(crate) slurm_config: Option<Arc<trainyard_proto::v1::SlurmConfig>>,
    pub(crate) indexes: Indexes,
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

    /// Whether all schedulers support the feature, so that it may be used.
    pub fn has_feature(&self, feature: Feature) -> bool {
        self.level.has(feature)
    }

    /// The resources as they are now, for [`State::to_snapshot`] at leisure: cheap at any size. It
    /// has no indexes, so that it answers no questions.
    pub fn capture(&self) -> Self {
        Self {
            index: self.index,
            level: self.level,
            workspaces: self.workspaces.clone(),
            clusters: self.clusters.clone(),
            file_servers: self.file_servers.clone(),
            experiments: self.experiments.clone(),
            jobs: self.jobs.capture(),
            last_job_number: self.last_job_number,
            nodes: self.nodes.clone(),
            quotas: self.quotas.clone(),
            node_classes: self.node_classes.clone(),
            usage: self.usage.clone(),
            history: self.history.clone(),
            requests: self.requests.capture(),
            secrets: self.secrets.clone(),
            node_records: self.node_records.clone(),
            similar: self.similar.clone(),
            failures: self.failures.clone(),
            access: self.access.clone(),
            certificates: self.certificates.clone(),
            site_settings: self.site_settings,
            earlier_lease_ms: self.earlier_lease_ms,
            witness_sets: Arc::clone(&self.witness_sets),
            recovery: self.recovery,
            pause: self.pause.clone(),
            queue_reservations: self.queue_reservations.clone(),
            notifications: self.notifications.clone(),
            slurm_config: self.slurm_config.clone(),
            indexes: Indexes::default(),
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

    /// The sealed secrets of a cluster, or of a job that may still run or be retried.
    pub fn sealed_secrets(&self, resource: &str) -> Option<&[u8]> {
        self.secrets.get(resource).map(AsRef::as_ref)
    }

    /// How many nodes a cluster holds and keeps, and how many are leaving it.
    pub(crate) fn node_counts(&self, cluster: &str) -> (usize, usize) {
        let held = self.indexes.cluster_nodes.get(cluster);
        let leaving = self.indexes.leaving.get(cluster).copied().unwrap_or(0);
        (held.map_or(0, BTreeSet::len) - leaving, leaving)
    }

    /// One workspace.
    pub fn workspace(&self, name: &str) -> Option<&Workspace> {
        self.workspaces.get(name)
    }

    /// One file server.
    pub fn file_server(&self, name: &str) -> Option<&FileServer> {
        self.file_servers.get(name)
    }

    /// One experiment.
    pub fn experiment(&self, name: &str) -> Option<&Experiment> {
        self.experiments.get(name)
    }

    /// One job; decoded, if it has ended.
    pub fn job(&self, name: &str) -> Option<Cow<'_, Job>> {
        self.jobs.get(name)
    }

    /// The name of the job that has this `Job.number`.
    pub fn job_name_by_number(&self, number: u32) -> Option<&Arc<str>> {
        self.indexes.numbers.get(&number)
    }

    /// That job itself.
    pub fn job_by_number(&self, number: u32) -> Option<Cow<'_, Job>> {
        self.job(self.job_name_by_number(number)?)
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
