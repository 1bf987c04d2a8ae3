//! Totals for monitoring: nodes and GPUs by activity, queued jobs by the reason that they wait, and
//! usage by workspace.
//!
//! The totals come from the indexes and the nodes, never from queued jobs, so their cost does not
//! depend on the length of the queues. A site may have more clusters and workspaces than monitoring
//! can handle, so the excess is combined into one row.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Node, NodeState, PowerState, WithheldGpu, WithheldGpuCause};
use trainyard_shared::health;
use trainyard_shared::job::hardware::lacking_gpus;
use trainyard_shared::names::last_segment;

use crate::model::capacity::{self, Shape};
use crate::model::job::workspace_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::rules::admission::Admission;
use crate::rules::node_reservations;
use crate::state::State;
use crate::state::index::fleet::FleetNode;
use crate::state::index::queue::QueueIndex;

/// Most clusters, and most workspaces, that have a row of their own.
pub const MAX_ROWS: usize = 200;
/// Stands for all others. No resource can have this name.
pub const OTHERS: &str = "(others)";
/// Stands for the nodes that no cluster has.
pub const POOL: &str = "(pool)";

/// The totals of the whole site at one moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Census {
    /// By workspace and name, both without the collection; the pool, and what is beyond
    /// [`MAX_ROWS`], come last.
    pub clusters: Vec<ClusterCensus>,
    /// By name.
    pub workspaces: Vec<WorkspaceCensus>,
    /// All jobs that are kept, finished ones too.
    pub jobs: usize,
    /// The GPUs that jobs hold.
    pub held_gpus: Vec<HeldGpu>,
}

/// A GPU and its job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeldGpu {
    /// Resource name of its node.
    pub node: String,
    /// Its index on the node.
    pub index: u32,
    /// Resource name of the job.
    pub job: String,
    /// The job's user.
    pub user: String,
}

/// A cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterCensus {
    /// Last segment of its workspace's name; empty: the pool, or several.
    pub workspace: String,
    /// Last segment of its name.
    pub cluster: String,
    /// Its nodes.
    pub nodes: NodeSums,
    /// Their GPUs.
    pub gpus: GpuSums,
    /// Its jobs that wait.
    pub queue: QueueSums,
    /// Jobs that hold nodes.
    pub running: u64,
    /// GPUs that the jobs want that wait for nodes.
    pub wanted_gpus: u64,
    /// When the oldest job that waits for nodes was submitted, in seconds since 1970.
    pub oldest: Option<i64>,
}

/// A workspace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkspaceCensus {
    /// Last segment of its name.
    pub workspace: String,
    /// Jobs that hold nodes.
    pub running: u64,
    /// Jobs that wait, whatever for.
    pub queued: u64,
    /// Running jobs that make no progress.
    pub stalled: u64,
    /// GPUs that its jobs hold.
    pub gpus: u64,
}

/// Declares a struct of counts, with their names.
macro_rules! sums {
    ($(#[$about:meta])* $name:ident { $($(#[$what:meta])* $field:ident,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[$what])* pub $field: u64,)*
        }

        impl $name {
            /// Each count with its name.
            pub fn rows(self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($field), self.$field)),*].into_iter()
            }
        }

        impl AddAssign for $name {
            fn add_assign(&mut self, more: Self) {
                $(self.$field += more.$field;)*
            }
        }
    };
}

sums! {
    /// Nodes by what they do. Each counts once.
    NodeSums {
        /// It takes jobs and has none.
        idle,
        /// It has jobs.
        running,
        /// It is being set up, or cleaned.
        preparing,
        /// It is on its way out of its cluster.
        leaving,
        /// It is drained, or kept for others.
        reserved,
        /// Its agent does not answer, and it is not lost yet.
        silent,
        /// Something is wrong with it.
        unusable,
        /// Its agent is gone, and its jobs run elsewhere.
        lost,
        /// It was switched off, since no one needed it.
        off,
    }
}

sums! {
    /// GPUs by what they do. Each counts once.
    GpuSums {
        /// A job holds it.
        used,
        /// A job could have it.
        free,
        /// Its node takes no jobs, or it is drained, excluded or occupied.
        unavailable,
        /// It does not work, and its node continues without it.
        broken,
    }
}

sums! {
    /// Jobs that wait, by what for. Each counts once.
    QueueSums {
        /// For free nodes.
        nodes,
        /// For a limit of the workspace or the site.
        limit,
        /// For an administrator: it asks for more than the cluster will ever have.
        too_large,
        /// Waiting for other jobs, or on hold.
        held,
        /// For the end of its attempt before.
        ending,
    }
}

impl State {
    /// The sums now. `silent`: resource names of the nodes whose agents do not answer.
    pub fn census(&self, silent: &BTreeSet<&str>, now: &Timestamp) -> Census {
        let mut clusters = Vec::new();
        let admission = Admission::new(self, now);
        for (name, cluster) in &self.clusters {
            let mut row = ClusterCensus {
                workspace: last_segment(workspace_of(name)).to_owned(),
                cluster: last_segment(name).to_owned(),
                ..ClusterCensus::default()
            };
            self.count_queue(cluster, &admission, &mut row);
            let fleet = self.indexes.fleets.get(name);
            for fleet_node in fleet.into_iter().flat_map(|fleet| fleet.fleet_nodes()) {
                if let Some(node) = self.nodes.get(&*fleet_node.name) {
                    row.count_node(self, node, Some(fleet_node), silent, now);
                }
            }
            clusters.push(row);
        }
        let mut pool = ClusterCensus {
            cluster: POOL.to_owned(),
            ..ClusterCensus::default()
        };
        for node in self.pool_nodes() {
            pool.count_node(self, node, None, silent, now);
        }
        let others = || ClusterCensus {
            cluster: OTHERS.to_owned(),
            ..ClusterCensus::default()
        };
        let mut clusters = bounded(clusters, others, ClusterCensus::add);
        clusters.push(pool);
        Census {
            clusters,
            workspaces: self.count_workspaces(),
            jobs: self.jobs.len(),
            held_gpus: self.held_gpus(),
        }
    }

    fn held_gpus(&self) -> Vec<HeldGpu> {
        let mut gpus = Vec::new();
        for (node, holdings) in &self.indexes.holdings {
            for (job, holding) in holdings {
                let user = self.jobs.model(job).map_or("", |job| &job.user);
                gpus.extend(holding.gpus.iter().map(|index| HeldGpu {
                    node: node.to_string(),
                    index: *index,
                    job: job.to_string(),
                    user: user.to_owned(),
                }));
            }
        }
        gpus
    }

    fn count_queue(&self, cluster: &Cluster, admission: &Admission, row: &mut ClusterCensus) {
        let (mut going, mut over, mut waiting) = (0, 0, 0);
        let users = self.indexes.runs.on(&cluster.name);
        for sum in users.into_iter().flat_map(BTreeMap::values) {
            going += sum.jobs;
            row.queue.ending += sum.queued;
            over += sum.over;
        }
        row.running = going - row.queue.ending - over;
        if let Some(queue_index) = self.indexes.queue_indexes.get(&cluster.name) {
            let bounds = ClusterSize::of(self, cluster);
            for ((workspace, shape), jobs) in self.waiting_by_team(&cluster.name, queue_index) {
                let gpus = shape.fewest_gpus(bounds.largest.gpus);
                waiting += jobs;
                if bounds.excludes(&shape) {
                    row.queue.too_large += jobs;
                } else if admission.has_left(self, workspace, gpus).is_err() {
                    row.queue.limit += jobs;
                } else {
                    row.queue.nodes += jobs;
                    row.wanted_gpus += jobs * u64::from(gpus);
                }
            }
            row.oldest = self.oldest(&cluster.name);
        }
        let unfinished = self.indexes.unfinished.get(&cluster.name);
        let unfinished = unfinished.map_or(0, |jobs| jobs.len() as u64);
        row.queue.held = unfinished.saturating_sub(row.running + row.queue.ending + waiting);
    }

    /// How many jobs of each workspace and shape wait in a cluster's queue.
    fn waiting_by_team(
        &self,
        cluster: &str,
        queue_index: &QueueIndex,
    ) -> BTreeMap<(&str, Shape), u64> {
        let mut teams = self.workspaces_on(cluster);
        let first = teams.next().unwrap_or_default();
        // The workspace matters only for quotas, so the queue is rarely read job by job.
        if self.quotas.is_empty() || teams.next().is_none() {
            let shapes = queue_index.shapes();
            return shapes
                .map(|(shape, lengths)| ((first, *shape), lengths.count()))
                .collect();
        }
        let mut counts = BTreeMap::new();
        for job in self
            .indexes
            .queues
            .get(cluster)
            .into_iter()
            .flat_map(BTreeMap::values)
        {
            if let Some(spec) = &job.model().spec {
                *counts
                    .entry((workspace_of(job.name()), Shape::of(spec)))
                    .or_default() += 1;
            }
        }
        counts
    }

    /// When the first job of a queue was submitted.
    fn oldest(&self, cluster: &str) -> Option<i64> {
        let queue = self.indexes.queues.get(cluster)?;
        let first = queue.first_key_value()?;
        let mut oldest = Some(first);
        let mut found: Option<i64> = None;
        while let Some(((rank, ..), job)) = oldest {
            let made = job.creation_time.unwrap_or_default().seconds;
            found = Some(found.map_or(made, |found| found.min(made)));
            // The first one of the next priority. There are three.
            oldest = queue.range((*rank, u64::MAX, u32::MAX)..).next();
        }
        found
    }

    fn count_workspaces(&self) -> Vec<WorkspaceCensus> {
        let mut stalled: BTreeMap<&str, u64> = BTreeMap::new();
        for running in self.limited().filter(|it| it.attempt.stall.is_some()) {
            *stalled.entry(workspace_of(&running.job.name)).or_default() += 1;
        }
        let rows = self.workspaces.keys().map(|name| {
            let runs = self.indexes.runs.by_workspace().get(name.as_str());
            let waiting = self.indexes.waiting.get(name);
            WorkspaceCensus {
                workspace: last_segment(name).to_owned(),
                running: runs.map_or(0, |sum| sum.jobs - sum.queued - sum.over),
                queued: waiting.map_or(0, |jobs| jobs.len() as u64),
                stalled: stalled.get(name.as_str()).copied().unwrap_or(0),
                gpus: runs.map_or(0, |sum| sum.gpus),
            }
        });
        let others = || WorkspaceCensus {
            workspace: OTHERS.to_owned(),
            ..WorkspaceCensus::default()
        };
        bounded(rows.collect(), others, |all, more| {
            all.running += more.running;
            all.queued += more.queued;
            all.stalled += more.stalled;
            all.gpus += more.gpus;
        })
    }
}

impl ClusterCensus {
    /// Counts a node and its GPUs.
    fn count_node(
        &mut self,
        state: &State,
        node: &Node,
        fleet_node: Option<&FleetNode>,
        silent: &BTreeSet<&str>,
        now: &Timestamp,
    ) {
        let is_silent = silent.contains(node.name.as_str());
        let inventory = node.inventory.as_ref();
        let gpus = inventory.map_or(0, |inventory| inventory.gpus.len() as u64);
        let free = fleet_node.map_or(gpus, |fleet_node| u64::from(fleet_node.free.gpus));
        let is_busy = fleet_node.is_some_and(|fleet_node| !fleet_node.held.is_empty());
        let is_reserved = !node.reservations.is_empty()
            && node_reservations::closed_to_teams(state, node, now).is_some();
        let is_off = !matches!(node.power_state(), PowerState::Unspecified | PowerState::On);
        let is_drained = health::drain(node, now).is_some();
        let nodes = &mut self.nodes;
        let count = match node.state() {
            NodeState::Lost if is_off => &mut nodes.off,
            NodeState::Lost | NodeState::Unusable if is_drained => &mut nodes.reserved,
            NodeState::Lost => &mut nodes.lost,
            NodeState::Unusable | NodeState::Unspecified => &mut nodes.unusable,
            _ if node.leaving => &mut nodes.leaving,
            NodeState::Cleaning | NodeState::Preparing => &mut nodes.preparing,
            NodeState::Ready if is_reserved => &mut nodes.reserved,
            NodeState::Ready if is_silent => &mut nodes.silent,
            NodeState::Ready if is_busy => &mut nodes.running,
            NodeState::Ready => &mut nodes.idle,
        };
        *count += 1;
        self.gpus.used += gpus.saturating_sub(free);
        if capacity::is_ready(node) && !is_reserved && !is_silent {
            self.gpus.free += free;
        } else {
            self.gpus.unavailable += free;
        }
        self.gpus.broken += health::broken_gpus(node);
        let is_aside = |it: &&WithheldGpu| {
            use WithheldGpuCause::{Drained, Excluded, Occupied};
            matches!(it.cause(), Drained | Excluded | Occupied)
        };
        self.gpus.unavailable += lacking_gpus(node).filter(is_aside).count() as u64;
    }

    fn add(&mut self, more: Self) {
        self.nodes += more.nodes;
        self.gpus += more.gpus;
        self.queue += more.queue;
        self.running += more.running;
        self.wanted_gpus += more.wanted_gpus;
        self.oldest = [self.oldest, more.oldest].into_iter().flatten().min();
    }
}

/// Adds up all rows from the last one on that may stand alone.
fn bounded<T>(mut rows: Vec<T>, others: impl FnOnce() -> T, add: impl Fn(&mut T, T)) -> Vec<T> {
    if rows.len() > MAX_ROWS {
        let mut rest = others();
        for row in rows.drain(MAX_ROWS - 1..) {
            add(&mut rest, row);
        }
        rows.push(rest);
    }
    rows
}
