//! Updates the indexes when jobs, nodes and file servers change, and rebuilds them after a snapshot
//! is loaded.

use std::collections::BTreeSet;
use std::sync::Arc;

use trainyard_proto::v1::{AttemptOutcome, ExecutionState, Job, Node, ProvisioningState};
use trainyard_shared::job::accessors::{all_parts, has_ended};
use trainyard_shared::job::continuation::files_uid;
use trainyard_shared::job::hardware::{Requirement, lacking_gpus};
use trainyard_shared::job::set::was_stopped_for_set;
use trainyard_shared::job::{gpu_sharing, set};
use trainyard_shared::rpc::FEATURE_LEVEL;

use crate::model::architecture::Architecture;
use crate::model::attempt::{is_cleaned, missing_nodes, release_time};
use crate::model::capacity::Holding;
use crate::model::file_server::managed;
use crate::model::job::{
    begin_time, cluster_of, clusters_of, end_key, is_over, is_startable, open_attempt, order_key,
    queue_key, workspace_of,
};
use crate::model::maps::{edit_nested, remove_nested, set_name};
use crate::model::run_time::Run;
use crate::state::State;
use crate::state::index::fleet::Fleet;
use crate::state::index::queue::QueueIndex;
use crate::state::index::running::RunningJobs;
use crate::state::index::user_totals::Amount;
use crate::state::index::{Indexes, set_member};
use crate::state::jobs::shared_job::SharedJob;
use crate::state::jobs::variables::Variables;

impl State {
    /// Computes all indexes from the resources except for jobs, each of which [`State::add_job`]
    /// adds. Used while a snapshot is read.
    pub(crate) fn rebuild_indexes(&mut self) {
        self.indexes = Indexes::default();
        for (name, node) in self.nodes.iter() {
            self.indexes.failed_checks.insert(node, self.level);
            if node.leaving {
                self.indexes.count_leaving(&node.cluster, true);
            }
            if node.cluster.is_empty() {
                self.indexes.pool.insert(name.clone());
            } else {
                set_member(&mut self.indexes.cluster_nodes, &node.cluster, name, true);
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

    /// Brings the indexes up to date with one job, after any change of it, and seals it if it is
    /// over.
    pub(crate) fn index_job(&mut self, name: &str) {
        if let Some((name, job)) = self.jobs.entry(name) {
            self.note_job(&name, job);
        }
    }

    /// Adds a job to the table and to the indexes, as [`State::index_job`] does.
    pub(crate) fn add_job(&mut self, job: SharedJob, variables: Variables) {
        let name = self.jobs.insert(job.clone(), variables);
        let model = job.model();
        let stored = Amount::stored(model.size, false);
        (self.indexes.user_totals).add(&model.user, workspace_of(&name), stored);
        self.note_job(&name, job);
    }

    /// Enters a job among the queued jobs of its workspace and its user, or takes it out.
    fn set_waiting(&mut self, name: &Arc<str>, user: &str, waits: bool) {
        let (workspace, indexes) = (workspace_of(name), &mut self.indexes);
        let waiting = indexes.waiting.get(workspace);
        if waits == waiting.is_some_and(|jobs| jobs.contains(name)) {
            return;
        }
        set_name(&mut indexes.waiting, workspace, name, waits);
        if waits {
            indexes.user_totals.add(user, workspace, Amount::QUEUED);
        } else {
            indexes
                .user_totals
                .subtract(user, workspace, Amount::QUEUED);
        }
    }

    /// Enters a job among those that wait for their begin time, or takes it out.
    fn set_deferred(&mut self, name: &Arc<str>, job: &Job, waits: bool) {
        if let Some(time) = begin_time(job) {
            let key = (time.seconds, Arc::clone(name));
            if waits {
                self.indexes.deferred.insert(key);
            } else {
                self.indexes.deferred.remove(&key);
            }
        }
    }

    /// Updates the stored bytes of a job's user. To be called before the job is sealed or unsealed.
    fn recount_bytes(&mut self, name: &str, job: &Job, will_be_sealed: bool) {
        let is_sealed = self.jobs.model(name).is_none();
        let (totals, workspace) = (&mut self.indexes.user_totals, workspace_of(name));
        totals.add(
            &job.user,
            workspace,
            Amount::stored(job.size, will_be_sealed),
        );
        totals.subtract(&job.user, workspace, Amount::stored(job.size, is_sealed));
    }

    /// Changes what an unfinished job counts against its user's limit.
    pub(crate) fn resize_job(&mut self, name: &str, growth: i32) {
        if growth != 0
            && let Some(job) = self.jobs.get_mut(name)
            && let Some(size) = &mut job.size
        {
            let (totals, workspace) = (&mut self.indexes.user_totals, workspace_of(name));
            totals.subtract(&job.user, workspace, Amount::stored(Some(*size), false));
            size.spec_bytes = size.spec_bytes.saturating_add_signed(growth);
            totals.add(&job.user, workspace, Amount::stored(Some(*size), false));
        }
    }

    fn note_job(&mut self, name: &Arc<str>, kept: SharedJob) {
        let job = kept.model();
        let waits = job.execution_state() == ExecutionState::Queued;
        self.set_waiting(name, &job.user, waits);
        self.set_deferred(name, job, job.awaits_begin_time);
        let was_live = self.indexes.runs.update(name, job);
        let over = is_over(job);
        if over {
            self.indexes
                .finished
                .entry(workspace_of(name).to_owned())
                .or_default()
                .insert(end_key(job), Arc::clone(name));
            self.indexes.failed_dependents.insert(name, job);
        }
        for dependency in &job.waiting_for {
            set_member(&mut self.indexes.dependents, dependency, name, true);
        }
        self.indexes.sets.note(name, &kept);
        if job.continuation.is_some() || set::name(job).is_some() {
            edit_nested(&mut self.indexes.continuing, files_uid(job), |jobs| {
                jobs.insert(kept.order_key(), Arc::clone(name))
            });
        }
        (self.indexes.reused_names).note((name, kept.number()), job, true);
        self.indexes.readers.note(name, job, true);
        if job.number > 0 {
            self.indexes.numbers.insert(kept.number(), Arc::clone(name));
        }
        if has_ended(job) {
            self.indexes.singletons.remove(job, kept.order_key());
        } else {
            self.indexes.singletons.insert(job, kept.order_key(), name);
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
            if is_cleaned(attempt) {
                self.indexes.undecided.insert(Arc::clone(name));
            } else {
                self.indexes.undecided.remove(name);
            }
            let has_failed = attempt.outcome() == AttemptOutcome::Failed;
            if (has_failed || was_stopped_for_set(attempt)) && !has_ended(job) {
                let release = release_time(attempt).unwrap_or(i64::MAX);
                self.indexes.restarting.insert(Arc::clone(name), release);
            } else {
                self.indexes.restarting.remove(name);
            }
            if attempt.out_of_turn && open_attempt(job).is_some() {
                self.indexes.out_of_turn.insert(Arc::clone(name));
            } else {
                self.indexes.out_of_turn.remove(name);
            }
            if missing_nodes(attempt) > 0 {
                self.indexes.short.insert(name.to_string());
            } else {
                self.indexes.short.remove(&**name);
            }
            let run = Run::of(name, job, || self.indexes.runs.user(job));
            for part in all_parts(attempt) {
                let spec = job.spec.as_ref();
                match spec.and_then(|spec| Holding::of(spec, attempt, part, &run)) {
                    Some(holding) => {
                        let held = self.indexes.holdings.entry(part.node.clone());
                        held.or_default().insert(name.to_string(), holding);
                    }
                    None => {
                        remove_nested(&mut self.indexes.holdings, &part.node, &**name);
                    }
                }
                self.nodes.touch(&part.node);
            }
        }
        if was_live {
            self.record_usage(name);
        }
        if over {
            self.settle_secrets(name, job);
            self.recount_bytes(name, job, true);
            // A second reference would force a copy.
            drop(kept);
            self.jobs.seal(name);
        }
    }

    /// Takes a job that waits out of what is ordered by its cluster and priority, which are about
    /// to change. [`State::index_job`] puts it back.
    pub(crate) fn leave_queue(&mut self, name: &str) {
        if let Some((name, job)) = self.jobs.entry(name) {
            self.set_deferred(&name, job.model(), false);
            self.indexes.readers.note(&name, job.model(), false);
            for cluster in clusters_of(job.model()) {
                self.indexes.remove_from_queue(cluster, &job.queue_key());
                set_name(&mut self.indexes.unfinished, cluster, &name, false);
            }
        }
    }

    /// Makes a finished job mutable again. [`State::index_job`] must follow.
    pub(crate) fn reopen_job(&mut self, name: &str) {
        if let Some((_, job)) = self.jobs.entry(name) {
            self.forget_end(name, &job);
            self.recount_bytes(name, &job, false);
        }
        self.jobs.unseal(name);
    }

    fn forget_end(&mut self, name: &str, job: &Job) {
        self.indexes.scripts.remove(&end_key(job));
        self.indexes.failed_dependents.remove(job);
        let finished = &mut self.indexes.finished;
        remove_nested(finished, workspace_of(name), &end_key(job));
    }

    /// Takes a job out of the state and all indexes.
    pub(crate) fn remove_job(&mut self, name: &str) {
        self.indexes.short.remove(name);
        self.indexes.undecided.remove(name);
        self.indexes.restarting.remove(name);
        self.indexes.out_of_turn.remove(name);
        if self.indexes.runs.contains(name) {
            self.record_usage(name);
        }
        self.secrets.remove(name);
        let was_sealed = self.jobs.model(name).is_none();
        let Some(job) = self.jobs.remove(name) else {
            return;
        };
        let stored = Amount::stored(job.size, was_sealed);
        (self.indexes.user_totals).subtract(&job.user, workspace_of(name), stored);
        for dependency in &job.waiting_for {
            set_member(&mut self.indexes.dependents, dependency, name, false);
        }
        self.indexes.numbers.remove(&job.number);
        self.indexes.sets.remove(&job);
        self.indexes.singletons.remove(&job, order_key(&job));
        let key = Arc::from(name);
        let continuing = &mut self.indexes.continuing;
        remove_nested(continuing, files_uid(&job), &order_key(&job));
        (self.indexes.reused_names).note((name, job.number), &job, false);
        self.indexes.readers.note(&key, &job, false);
        self.return_files(&job);
        for cluster in clusters_of(&job) {
            self.indexes.remove_from_queue(cluster, &queue_key(&job));
            set_name(&mut self.indexes.unfinished, cluster, &key, false);
        }
        self.set_waiting(&key, &job.user, false);
        self.set_deferred(&key, &job, false);
        self.indexes.runs.remove(&key, &job);
        self.forget_end(name, &job);
        if let Some(attempt) = job.attempts.last() {
            for node in &attempt.nodes {
                remove_nested(&mut self.indexes.holdings, &node.node, name);
                self.nodes.touch(&node.node);
            }
        }
    }

    /// A continuation that is removed before it has started has changed no file, so the job that it
    /// continued counts again.
    fn return_files(&mut self, removed: &Job) {
        let is_unused = removed.attempts.is_empty() && removed.continued_by.is_empty();
        if let Some(earlier) = removed.continuation.as_ref().filter(|_| is_unused) {
            let marked = self.jobs.lean(&earlier.job);
            if marked.is_some_and(|job| job.continued_by == removed.name) {
                self.jobs.edit(&earlier.job, |job| job.continued_by.clear());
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

    /// Moves a node between clusters; an empty name is the pool.
    pub(crate) fn move_node(&mut self, node_name: &str, cluster: &str) {
        let Some(node) = self.nodes.get_mut(node_name) else {
            return;
        };
        self.indexes.failed_checks.remove(node, self.level);
        let from = std::mem::replace(&mut node.cluster, cluster.to_owned());
        self.indexes.failed_checks.insert(node, self.level);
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

    /// Takes note of the nodes that have changed: to be called once a command has been applied.
    pub(crate) fn update_fleets(&mut self) {
        for name in self.nodes.take_touched() {
            let node = self.nodes.get(&name);
            let mark = |set: &mut BTreeSet<String>, belongs: fn(&Node) -> bool| {
                if node.is_some_and(belongs) {
                    set.insert(name.clone());
                } else {
                    set.remove(&name);
                }
            };
            let sets = &mut self.indexes;
            mark(&mut sets.reserved, |node| !node.reservations.is_empty());
            mark(&mut sets.incomplete, |it| lacking_gpus(it).next().is_some());
            mark(&mut sets.quarantined, |node| node.quarantine.is_some());
            mark(&mut sets.divided, |it| gpu_sharing::divided(it).is_some());
            mark(&mut sets.older_agents, |node| {
                !Requirement::Agent(FEATURE_LEVEL).is_met_by(node)
            });
            self.indexes
                .architectures
                .set(&name, node.map(Architecture::of));
            let Some(node) = node.filter(|node| !node.cluster.is_empty()) else {
                continue;
            };
            if !self.indexes.fleets.contains_key(&node.cluster) {
                let fleet = Fleet::default();
                self.indexes.fleets.insert(node.cluster.clone(), fleet);
            }
            if let Some(fleet) = self.indexes.fleets.get_mut(&node.cluster) {
                fleet.put(node, self.indexes.holdings.get(&name));
            }
        }
    }

    pub(crate) fn rebuild_fleets(&mut self) {
        self.indexes.fleets.clear();
        self.indexes.reserved.clear();
        self.indexes.quarantined.clear();
        self.indexes.incomplete.clear();
        self.indexes.divided.clear();
        self.indexes.older_agents.clear();
        self.indexes.architectures.clear();
        let names: Vec<String> = self.nodes.keys().cloned().collect();
        for name in names {
            self.nodes.touch(&name);
        }
        self.update_fleets();
    }

    /// Takes a node out of the fleet of the cluster that it leaves.
    pub(crate) fn leave_fleet(&mut self, cluster: &str, node: &str) {
        if let Some(fleet) = self.indexes.fleets.get_mut(cluster) {
            fleet.remove(node);
            if fleet.fleet_nodes().is_empty() {
                self.indexes.fleets.remove(cluster);
            }
        }
    }

    /// Rebuilds the indexes of queued and running jobs.
    pub(crate) fn rebuild_job_indexes(&mut self) {
        self.rebuild_queues();
        self.indexes.runs = RunningJobs::of(self.jobs.all_models());
    }

    pub(crate) fn rebuild_queues(&mut self) {
        self.indexes.queue_indexes.clear();
        let queues = self.indexes.queues.iter();
        let indexes = queues.map(|(cluster, queue)| (cluster.clone(), QueueIndex::of(queue)));
        self.indexes.queue_indexes = indexes.collect();
    }

    /// Takes note of jobs that have just been queued.
    pub(crate) fn enqueue(&mut self, jobs: &[(Arc<str>, SharedJob)]) {
        for jobs in jobs.chunk_by(|(_, one), (_, other)| std::ptr::eq(one.model(), other.model())) {
            let first = jobs.iter().take(1);
            for cluster in first.flat_map(|(_, job)| clusters_of(job.model())) {
                let queue_index = self
                    .indexes
                    .queue_indexes
                    .entry(cluster.to_owned())
                    .or_default();
                for (_, job) in jobs {
                    queue_index.insert(job);
                }
            }
        }
    }

    /// The jobs of this job's set that are not over, including itself. None for other jobs.
    pub(crate) fn open_jobs_of_set<'a>(
        &'a self,
        job: &Job,
    ) -> impl Iterator<Item = &'a Job> + use<'a> {
        let names = set::name(job).map(|set| self.indexes.sets.jobs(set));
        names
            .into_iter()
            .flatten()
            .filter_map(|name| self.jobs.model(name))
    }

    /// Enters a file server into the index of exports, or takes it out.
    pub(crate) fn index_export(&mut self, name: &str, present: bool) {
        if let Some(managed) = self.file_servers.get(name).and_then(managed) {
            set_member(&mut self.indexes.exports, &managed.node, name, present);
        }
    }
}
