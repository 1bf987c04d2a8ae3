//! Verifies the starts of a plan, and creates their attempts. The starts of a set are taken or
//! skipped together.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptPhase, ExecutionInfo, ExecutionState, Job, JobSpec, ResourceId,
    SetPhase,
};
use trainyard_shared::job::accessors::array_of;
use trainyard_shared::job::hardware::Requirements;
use trainyard_shared::job::{shapes, trial};
use trainyard_store::v1::{Start, StartNode};

use crate::apply::context::{Context, set_state};
use crate::model::attempt::{keep_history, vacancy};
use crate::model::capacity::{self, Part};
use crate::model::job::{charged_on, clusters_of, is_startable, queue_key, workspace_of};
use crate::model::levels::Feature;
use crate::model::replay::agents;
use crate::model::sets::starts_with_set;
use crate::rules::admission::Admission;
use crate::rules::node_reservations;
use crate::state::State;

/// What the jobs of a set that are verified so far take of their nodes.
type Taken<'a> = Vec<(&'a StartNode, Part)>;

/// The next starts of a plan, which are taken or skipped together.
enum Group<'a> {
    Job(&'a Start),
    Set(&'a [Start]),
    /// One start that lacks the others of its set.
    PartOfSet,
}

impl State {
    pub(super) fn apply_starts(&mut self, context: &mut Context, mut starts: &[Start]) {
        let mut admission = None;
        while let Some(group) = self.next_group(starts) {
            let (taken, fits) = match group {
                Group::Job(start) => {
                    let fits = self.start_fits(context, start, &mut admission, &mut Vec::new());
                    (1, fits)
                }
                Group::Set(all) => (all.len(), self.set_fits(context, all, &mut admission)),
                Group::PartOfSet => (1, false),
            };
            let (group, later) = starts.split_at(taken);
            for start in group.iter().filter(|_| fits) {
                self.start_attempt(context, start);
                if let Some(admission) = &mut admission {
                    self.count_start(start, admission);
                }
            }
            starts = later;
        }
    }

    fn next_group<'a>(&self, starts: &'a [Start]) -> Option<Group<'a>> {
        let first = starts.first()?;
        let job = self.jobs.model(&first.job);
        let Some(job) = job.filter(|job| starts_with_set(job)) else {
            return Some(Group::Job(first));
        };
        let set = self.open_jobs_of_set(job).filter(|it| starts_with_set(it));
        let all = starts.get(..set.count());
        let all = all.filter(|all| self.are_of_one_set(all));
        Some(all.map_or(Group::PartOfSet, Group::Set))
    }

    fn are_of_one_set(&self, starts: &[Start]) -> bool {
        let jobs = starts
            .iter()
            .filter_map(|start| self.jobs.model(&start.job));
        let jobs: Vec<&Job> = jobs.filter(|job| starts_with_set(job)).collect();
        let names: BTreeSet<&str> = jobs.iter().map(|job| &*job.name).collect();
        let sets: BTreeSet<u64> = jobs.iter().map(|job| job.sequence).collect();
        names.len() == starts.len() && sets.len() == 1
    }

    fn set_fits(
        &self,
        context: &Context,
        starts: &[Start],
        admission: &mut Option<Admission>,
    ) -> bool {
        if !self.quotas.is_empty() {
            admission.get_or_insert_with(|| Admission::new(self, &context.now));
        }
        let (mut admission, mut taken) = (admission.clone(), Vec::new());
        starts.iter().all(|start| {
            let fits = self.start_fits(context, start, &mut admission, &mut taken);
            if let Some(admission) = &mut admission {
                self.count_start(start, admission);
            }
            fits
        })
    }

    fn count_start(&self, start: &Start, admission: &mut Admission) {
        let job = self.jobs.open(&start.job);
        let Some((job, spec)) = job.and_then(|job| Some((job, job.spec.as_ref()?))) else {
            return;
        };
        admission.take(
            job,
            start
                .nodes
                .iter()
                .map(|part| charged_on(spec, &part.gpus))
                .sum(),
        );
        let parts = start.nodes.iter().map(|part| (&part.node, &part.gpus));
        admission.models.take_parts(self, job, parts);
    }

    /// Whether limits let the job start. What runs is only counted when there is a limit, and then
    /// once for a plan.
    fn is_admitted(
        &self,
        context: &Context,
        (job, spec): (&Job, &JobSpec),
        start: &Start,
        admission: &mut Option<Admission>,
    ) -> bool {
        let in_array = job.array.as_ref().is_some_and(|a| a.max_running_jobs > 0);
        if self.quotas.is_empty() && !in_array {
            return true;
        }
        let admission = admission.get_or_insert_with(|| Admission::new(self, &context.now));
        let gpus = start.nodes.iter().map(|part| charged_on(spec, &part.gpus));
        admission.admits(self, job, gpus.sum()).is_ok()
            && admission.models.admits(self, (job, spec), &start.nodes)
    }

    /// Whether the job still waits and every part of the allocation is free.
    fn start_fits<'a>(
        &self,
        context: &Context,
        start: &'a Start,
        admission: &mut Option<Admission>,
        taken: &mut Taken<'a>,
    ) -> bool {
        let job = self.jobs.open(&start.job);
        let Some((job, Some(spec))) = job.map(|job| (job, &job.spec)) else {
            return false;
        };
        #[cfg(feature = "planted")]
        if trainyard_planted::is_planted(trainyard_planted::Fault::PlanNotVerified) {
            return true;
        }
        let reshaped = shapes::with_nodes(spec, start.nodes.len()).map(|shape| {
            let mut spec = spec.clone();
            shapes::select(&mut spec, shape);
            spec
        });
        let spec = reshaped.as_ref().unwrap_or(spec);
        let distinct: BTreeSet<&str> = start.nodes.iter().map(|n| n.node.as_str()).collect();
        let cluster = self.cluster_of_start(start);
        let fits = job.uid == start.uid
            && clusters_of(job).any(|named| named == cluster)
            && is_startable(job)
            && (start.trial_seconds == 0 || trial::is_awaited(job))
            && self.is_admitted(context, (job, spec), start, admission)
            && distinct.len() == start.nodes.len()
            && self.is_gang(spec, start.nodes.iter().map(|part| &*part.node))
            && u32::try_from(start.nodes.len())
                .is_ok_and(|n| (capacity::fewest_nodes(spec)..=spec.node_count).contains(&n))
            && start
                .nodes
                .iter()
                .all(|part| self.part_fits(context, (job, spec), cluster, part, taken));
        if starts_with_set(job) {
            taken.extend(start.nodes.iter().map(|part| (part, Part::of(spec))));
        }
        fits
    }

    /// The cluster of the first node of a start.
    fn cluster_of_start(&self, start: &Start) -> &str {
        let first = start.nodes.first().and_then(|it| self.nodes.get(&it.node));
        first.map_or("", |node| &node.cluster)
    }

    /// Whether this part of a node of the cluster is free and is what the job asks of each node.
    pub(super) fn part_fits(
        &self,
        context: &Context,
        (job, spec): (&Job, &JobSpec),
        cluster: &str,
        part: &StartNode,
        taken: &[(&StartNode, Part)],
    ) -> bool {
        self.nodes.get(&part.node).is_some_and(|node| {
            let mut free = capacity::free(node, self.indexes.holdings.get(&part.node));
            for (other, size) in taken.iter().filter(|(other, _)| other.node == part.node) {
                free.remove(&other.gpus, *size);
            }
            capacity::is_ready(node)
                && node.cluster == cluster
                && Requirements::of(spec).allow(node)
                && agents::can_run(node, spec, self.level)
                && node_reservations::closed(node, workspace_of(&job.name), &context.now).is_none()
                && capacity::fits(spec, node, &free, part)
        })
    }

    pub(super) fn attempt_node(&self, part: &StartNode) -> AttemptNode {
        let inventory = self
            .nodes
            .get(&part.node)
            .and_then(|n| n.inventory.as_ref());
        AttemptNode {
            node: part.node.clone(),
            address: inventory.map(|i| i.address.clone()).unwrap_or_default(),
            gpus: part.gpus.clone(),
            whole_node: part.whole_node,
            ..AttemptNode::default()
        }
    }

    pub(super) fn start_attempt(&mut self, context: &mut Context, start: &Start) {
        let mut nodes: Vec<AttemptNode> = start
            .nodes
            .iter()
            .map(|part| self.attempt_node(part))
            .collect();
        // The queue shares the job, which would be copied to be changed.
        if let Some(job) = self.jobs.open(&start.job) {
            for cluster in clusters_of(job) {
                self.indexes.remove_from_queue(cluster, &queue_key(job));
            }
            self.indexes.sets.leave_queue(job);
        }
        let id = self.cluster_of_start(start).to_owned();
        let Some(job) = self.jobs.get_mut(&start.job) else {
            return;
        };
        if let Some(spec) = job.spec.as_mut().filter(|spec| !spec.clusters.is_empty()) {
            spec.cluster = Some(ResourceId { id });
        }
        if let Some(spec) = &mut job.spec
            && let Some(shape) = shapes::with_nodes(spec, nodes.len())
        {
            shapes::select(spec, shape);
        }
        let places = job.spec.as_ref().map_or(0, |spec| spec.node_count);
        let places = usize::try_from(places).unwrap_or(usize::MAX);
        nodes.resize_with(places.max(nodes.len()), vacancy);
        let number = job.attempts.last().map_or(1, |a| a.number + 1);
        let awaits_set = starts_with_set(job);
        if awaits_set {
            job.set_set_phase(SetPhase::Started);
        }
        let phase = if nodes.len() == 1 && !awaits_set {
            AttemptPhase::Run
        } else {
            AttemptPhase::Prepare
        };
        let spec = job.spec.as_ref();
        let torchrun = spec.and_then(|spec| spec.torchrun_settings.as_ref());
        let min_nodes = torchrun.map_or(0, |settings| settings.min_nodes);
        job.attempts.push(Attempt {
            min_nodes,
            elastic: (min_nodes > 0 && self.level.has(Feature::ELASTIC_HISTORY)).then(Box::default),
            number,
            awaits_set,
            out_of_turn: start.out_of_turn,
            trial_seconds: start.trial_seconds,
            epoch: context.index,
            nodes,
            start_time: Some(context.now),
            phase: phase.into(),
            ..Attempt::default()
        });
        keep_history(&mut job.attempts);
        job.execution_info = Some(ExecutionInfo {
            start_time: Some(context.now),
            ..ExecutionInfo::default()
        });
        set_state(job, ExecutionState::Running, context);
        self.job_changed(context, &start.job);
        if start.trial_seconds == 0 {
            self.release_after_start(context, &start.job);
        }
    }

    /// Tells the jobs that wait for the start of this one, or of its array.
    pub(super) fn release_after_start(&mut self, context: &mut Context, name: &str) {
        let array = self.jobs.model(name).and_then(array_of).map(str::to_owned);
        let mut released = self.release_at_start(name);
        if let Some(array) = array {
            released.extend(self.release_at_array_start(context, &array));
        }
        for dependent in released {
            self.job_changed(context, &dependent);
        }
    }
}
