//! Indexes derived from the resources. They can always be rebuilt and are never part of a snapshot.
//! `state::indexing` keeps them up to date.

mod architectures;
pub(crate) mod demand;
pub(crate) mod end_times;
pub(crate) mod failed_checks;
pub(crate) mod failed_dependents;
pub(crate) mod fleet;
pub(crate) mod queue;
pub(crate) mod readers;
pub(crate) mod reused_names;
pub(crate) mod running;
pub(crate) mod scripts;
pub(crate) mod sets;
pub(crate) mod singletons;
pub(crate) mod topology;
pub(crate) mod user_totals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::capacity::Holding;
use crate::model::job::{EndKey, OrderKey, QueueKey, is_selective};
use crate::model::maps::{edit_nested, remove_nested};
use crate::state::index::failed_checks::FailedChecks;
use crate::state::index::failed_dependents::FailedDependents;
use crate::state::index::fleet::Fleet;
use crate::state::index::queue::QueueIndex;
use crate::state::index::running::RunningJobs;
use crate::state::index::scripts::KeptScripts;
use crate::state::index::singletons::Singletons;
use crate::state::index::user_totals::UserTotals;
use crate::state::jobs::shared_job::SharedJob;
use crate::state::ledger::{PeriodTotals, UserHistories};

/// Derived from the resources; see
/// [`State::rebuild_indexes`](crate::state::State::rebuild_indexes).
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Indexes {
    /// Jobs that could start now, by cluster. A job that names several clusters is in the queue of
    /// each.
    pub(crate) queues: BTreeMap<String, BTreeMap<QueueKey, SharedJob>>,
    /// The same jobs as placement reads them.
    pub(crate) queue_indexes: BTreeMap<String, QueueIndex>,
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
    /// Nodes with GPUs that are out of service. As up to date as `fleets`.
    pub(crate) incomplete: BTreeSet<String>,
    /// Nodes with MIG instances or replicas. As up to date as `fleets`.
    pub(crate) divided: BTreeSet<String>,
    /// Nodes whose agents are of the last release. As up to date as `fleets`.
    pub(crate) older_agents: BTreeSet<String>,
    /// The jobs that have the files of an earlier job or of a set, by the UUID in their path, in
    /// order of creation.
    pub(crate) continuing: BTreeMap<String, BTreeMap<OrderKey, Arc<str>>>,
    pub(crate) reused_names: reused_names::ReusedNames,
    pub(crate) readers: readers::Readers,
    /// As up to date as `fleets`.
    pub(crate) architectures: architectures::Architectures,
    /// Nodes that no cluster holds.
    pub(crate) pool: BTreeSet<String>,
    /// Jobs whose latest attempt has not ended, and what they hold.
    pub(crate) runs: RunningJobs,
    /// Jobs whose attempt awaits the leader's verdict.
    pub(crate) undecided: BTreeSet<Arc<str>>,
    /// Jobs that are queued after a failed attempt, each with the time in seconds at which the
    /// attempt released its nodes. The time is `i64::MAX` while the attempt is stopping.
    pub(crate) restarting: BTreeMap<Arc<str>, i64>,
    /// Short jobs and trials that have started out of turn, and still hold nodes.
    pub(crate) out_of_turn: BTreeSet<Arc<str>>,
    /// Jobs that run without some of the nodes that they asked for, and would take others.
    pub(crate) short: BTreeSet<String>,
    /// Jobs of each cluster that have not ended. A queued job belongs to all of its clusters.
    pub(crate) unfinished: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// Managed file servers of each node.
    pub(crate) exports: BTreeMap<String, BTreeSet<String>>,
    /// Jobs of each workspace that are queued, whatever they wait for.
    pub(crate) waiting: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// The queued jobs and stored bytes of each user.
    pub(crate) user_totals: UserTotals,
    /// Jobs of each workspace of which nothing runs any more, by their end. Names are shared with
    /// the table of jobs.
    pub(crate) finished: BTreeMap<String, BTreeMap<EndKey, Arc<str>>>,
    /// The finished jobs that still have their script.
    pub(crate) scripts: KeptScripts,
    /// Workspaces and experiments that are being deleted.
    pub(crate) deleting: BTreeSet<String>,
    /// Jobs that wait for each job.
    pub(crate) dependents: BTreeMap<String, BTreeSet<String>>,
    pub(crate) failed_dependents: FailedDependents,
    /// Jobs that wait for their begin time, by that time in seconds.
    pub(crate) deferred: BTreeSet<(i64, Arc<str>)>,
    /// All jobs that have a number.
    pub(crate) numbers: BTreeMap<u32, Arc<str>>,
    pub(crate) sets: sets::Sets,
    /// Unfinished jobs that have a display name.
    pub(crate) singletons: Singletons,
    /// GPU-hours that ended attempts used in the present periods of the limits.
    pub(crate) spent: PeriodTotals,
    /// What users had lately and how long their jobs took.
    pub(crate) user_histories: UserHistories,
}

impl Indexes {
    pub(super) fn add_to_queue(&mut self, cluster: &str, key: QueueKey, job: &SharedJob) {
        self.note_selective(cluster, job);
        let old = edit_nested(&mut self.queues, cluster, |jobs| {
            jobs.insert(key, job.clone())
        });
        let queue_index = match self.queue_indexes.get_mut(cluster) {
            Some(queue_index) => queue_index,
            None => self.queue_indexes.entry(cluster.to_owned()).or_default(),
        };
        if let Some(old) = old {
            queue_index.remove(&old);
        }
        queue_index.insert(job);
    }

    /// Notes a job of the cluster's queue if it has hardware requirements.
    pub(crate) fn note_selective(&mut self, cluster: &str, job: &SharedJob) {
        if is_selective(job.model()) {
            let jobs = self.selective.entry(cluster.to_owned()).or_default();
            jobs.insert(job.queue_key());
        }
    }

    /// Takes a job out of what waits for nodes, if it is there.
    pub(crate) fn remove_from_queue(&mut self, cluster: &str, key: &QueueKey) {
        let Some(job) = remove_nested(&mut self.queues, cluster, key) else {
            return;
        };
        if let Some(jobs) = self.selective.get_mut(cluster) {
            jobs.remove(key);
            if jobs.is_empty() {
                self.selective.remove(cluster);
            }
        }
        if let Some(queue_index) = self.queue_indexes.get_mut(cluster) {
            queue_index.remove(&job);
            if queue_index.is_empty() {
                self.queue_indexes.remove(cluster);
            }
        }
    }

    pub(super) fn count_leaving(&mut self, cluster: &str, more: bool) {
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

pub(crate) fn set_member(
    map: &mut BTreeMap<String, BTreeSet<String>>,
    key: &str,
    value: &str,
    present: bool,
) {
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
