//! Verifies and applies placement's plan, part by part. A part that no longer fits is skipped, and
//! the leader plans again from the new state.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptPhase, ExecutionInfo, ExecutionState, Job, JobSpec,
    NodeDeallocationOption, PowerState, ResourceId,
};
use trainyard_shared::job::hardware::Requirements;
use trainyard_shared::job::shapes;
use trainyard_store::v1::{
    ApplyPlan, ClusterTarget, NodeAssignment, NodeRelease, Preemption, ReleaseCause, Replacement,
    Start, StartNode, TerminateCause,
};

use crate::apply::context::{Applied, Context, set_state};
use crate::model::attempt::{keep_history, may_take, replaceable, vacancy};
use crate::model::job::{
    charged_on, cluster_of, clusters_of, gpus_held, is_early, is_startable, queue_key, workspace_of,
};
use crate::model::joins;
use crate::model::levels::Feature;
use crate::model::outcome::Reply;
use crate::model::{capacity, stops};
use crate::rules::admission::Admission;
use crate::rules::teams::is_shared;
use crate::rules::{node_reservations, scaling};
use crate::state::State;

impl State {
    pub(super) fn apply_plan(&mut self, context: &mut Context, command: &ApplyPlan) -> Applied {
        // The plan may be older than the pause. Verdicts are verified one by one.
        let remaining = self.pause.is_some().then(|| {
            let mut plan = command.clone();
            self.remove_suspended(&mut plan);
            plan
        });
        let command = remaining.as_ref().unwrap_or(command);
        for verdict in &command.verdicts {
            self.apply_verdict(context, verdict);
        }
        for verdict in &command.attempt_verdicts {
            self.apply_attempt_verdict(context, verdict);
        }
        for effect in &command.node_effects {
            self.apply_node_effect(context, effect);
        }
        for target in &command.targets {
            self.set_target(context, target);
        }
        for release in &command.releases {
            self.release_node(context, release);
        }
        for assignment in &command.assignments {
            self.assign_node(context, assignment);
        }
        for preemption in &command.preemptions {
            self.preempt_for(context, preemption);
        }
        for stop in &command.idle_stops {
            self.stop_idle_job(context, stop);
        }
        for queue in &command.queue_reservations {
            if queue.reservations.is_empty()
                && queue.overdue.is_empty()
                && queue.turn_job.is_empty()
            {
                self.queue_reservations.remove(&queue.cluster);
            } else if self.clusters.contains_key(&queue.cluster) {
                self.queue_reservations
                    .insert(queue.cluster.clone(), queue.clone());
            }
        }
        for replacement in &command.replacements {
            self.replace_lost(context, replacement);
        }
        for name in &command.due_jobs {
            let is_due = |job: &Job| job.awaits_begin_time && !is_early(job, &context.now);
            if self.jobs.model(name).is_some_and(is_due) {
                self.jobs.edit(name, |job| job.awaits_begin_time = false);
                self.job_changed(context, name);
            }
        }
        let mut admission = None;
        for start in &command.starts {
            if self.start_fits(context, start, &mut admission) {
                self.start_attempt(context, start);
                if let (Some(admission), Some(job)) = (&mut admission, self.jobs.open(&start.job)) {
                    admission.take(job, gpus_held(job) as u32);
                    let parts = start.nodes.iter().map(|part| (&part.node, &part.gpus));
                    admission.models.take_parts(self, job, parts);
                }
            }
        }
        Ok(Reply::None)
    }

    /// Sets the target of a cluster that scales automatically or takes all nodes.
    fn set_target(&mut self, context: &mut Context, target: &ClusterTarget) {
        let Some(cluster) = self.clusters.get_mut(&target.cluster) else {
            return;
        };
        if scaling::is_deleting(cluster)
            || scaling::auto(cluster).is_none() && !scaling::takes_all(cluster)
        {
            return;
        }
        cluster.target_node_count = scaling::first_goal(cluster, target.target);
        cluster.follows_jobs = true;
        cluster.etag = context.etag();
        self.settle_cluster(context, &target.cluster);
    }

    fn release_node(&mut self, context: &mut Context, release: &NodeRelease) {
        let (Some(node), Some(cluster)) = (
            self.nodes.get(&release.node),
            self.clusters.get(&release.cluster),
        ) else {
            return;
        };
        if node.cluster != release.cluster || node.leaving {
            return;
        }
        let goal = usize::try_from(scaling::goal(cluster)).unwrap_or(usize::MAX);
        let holds = match release.cause() {
            ReleaseCause::Preemption => scaling::is_low_priority(cluster),
            ReleaseCause::Pooled => {
                scaling::auto(cluster).is_some()
                    && !scaling::is_deleting(cluster)
                    && !self.is_busy(&release.node)
            }
            ReleaseCause::Reclaimed => {
                let team = workspace_of(&release.to);
                // A guest's job gets nodes for the owner of its cluster, also from the guest's own
                // clusters.
                let is_for_others = |to: &Job| {
                    self.level.has(Feature::TURNS)
                        || team != workspace_of(&release.cluster)
                        || clusters_of(to).any(|it| self.is_shared_with(it, team))
                };
                let to = self.jobs.open(&release.to);
                scaling::auto(cluster).is_some()
                    && to.is_some_and(|to| is_startable(to) && is_for_others(to))
            }
            ReleaseCause::Unspecified | ReleaseCause::Shrink | ReleaseCause::Deletion => {
                self.node_counts(&release.cluster).0 > goal
                    && (scaling::auto(cluster).is_none()
                        || scaling::is_deleting(cluster)
                        || !self.is_busy(&release.node))
            }
        };
        if !holds {
            return;
        }
        let jobs = self.jobs_on(&release.node);
        // First the mark: what ends from here on must not start on the node again.
        self.set_leaving(&release.node, true);
        for job in jobs {
            match release.option() {
                NodeDeallocationOption::Unspecified | NodeDeallocationOption::Requeue => {
                    self.requeue_job(context, &job, release);
                }
                NodeDeallocationOption::Terminate => {
                    self.end_job(context, &job, TerminateCause::ClusterShrunk);
                }
                NodeDeallocationOption::Waitforjobcompletion => {}
            }
        }
        self.begin_leaving(context, &release.node, release.option());
        self.settle_cluster(context, &release.cluster);
    }

    /// Queues a running job again in favour of one that waits, if that one still does and may
    /// preempt it; or because it must leave a node that is reserved for others.
    fn preempt_for(&mut self, context: &mut Context, preemption: &Preemption) {
        let Some(job) = self.jobs.open(&preemption.job) else {
            return;
        };
        let attempt = job.attempts.last().map(|attempt| attempt.number);
        let holds = if preemption.node.is_empty() {
            self.jobs
                .open(&preemption.to)
                .is_some_and(|to| self.goes_before(to, job, preemption.for_guarantee))
        } else {
            let held = self.indexes.holdings.get(&preemption.node);
            held.is_some_and(|held| held.contains_key(&preemption.job))
                && self.nodes.get(&preemption.node).is_some_and(|node| {
                    node_reservations::must_leave(node, workspace_of(&preemption.job), &context.now)
                })
        };
        if !holds || job.uid != preemption.uid || attempt != Some(preemption.attempt) {
            return;
        }
        let level = self.level;
        let attempt = self.jobs.attempt_mut(&preemption.job);
        if attempt.is_some_and(|attempt| stops::preempt_for(attempt, preemption, level)) {
            self.job_changed(context, &preemption.job);
        }
    }

    /// Whether a job that waits may take the nodes of one that runs.
    fn goes_before(&self, waits: &Job, runs: &Job, for_guarantee: bool) -> bool {
        let Some(cluster) = self.clusters.get(cluster_of(runs)) else {
            return false;
        };
        let is_allowed = if for_guarantee {
            let workspace = workspace_of(&waits.name);
            is_shared(cluster)
                && workspace != workspace_of(&runs.name)
                && self
                    .workspaces
                    .get(workspace)
                    .is_some_and(|it| it.guaranteed_nodes > 0)
        } else {
            let settings = cluster
                .scheduling_policy
                .and_then(|policy| policy.preemption);
            settings.is_some_and(|it| it.by_priority) && queue_key(waits).0 < queue_key(runs).0
        };
        is_allowed && is_startable(waits) && clusters_of(waits).any(|it| it == cluster.name)
    }

    fn assign_node(&mut self, context: &mut Context, assignment: &NodeAssignment) {
        let (Some(cluster), Some(node)) = (
            self.clusters.get(&assignment.cluster),
            self.nodes.get(&assignment.node),
        ) else {
            return;
        };
        let (held, _) = self.node_counts(&assignment.cluster);
        let goal = usize::try_from(scaling::goal(cluster)).unwrap_or(usize::MAX);
        if held >= goal
            || !node.cluster.is_empty()
            || !capacity::is_ready(node)
            || node.power_state() == PowerState::Stopping
            || node_reservations::is_useless(self, cluster, node, &context.now)
            || self.fit(cluster, node).is_err()
        {
            return;
        }
        let class = node.node_class.clone();
        if let Some(cluster) = self.clusters.get_mut(&assignment.cluster)
            && cluster.node_class.is_empty()
            && !scaling::takes_all(cluster)
        {
            cluster.node_class = class;
        }
        self.move_node(&assignment.node, &assignment.cluster);
        self.order_setup(context, &assignment.node);
        self.settle_cluster(context, &assignment.cluster);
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
    fn start_fits(
        &self,
        context: &Context,
        start: &Start,
        admission: &mut Option<Admission>,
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
        job.uid == start.uid
            && clusters_of(job).any(|named| named == cluster)
            && is_startable(job)
            && self.is_admitted(context, (job, spec), start, admission)
            && distinct.len() == start.nodes.len()
            && self.is_gang(spec, start.nodes.iter().map(|part| &*part.node))
            && u32::try_from(start.nodes.len())
                .is_ok_and(|n| (capacity::fewest_nodes(spec)..=spec.node_count).contains(&n))
            && start
                .nodes
                .iter()
                .all(|part| self.part_fits(context, job, spec, cluster, part))
    }

    /// The cluster of the first node of a start.
    fn cluster_of_start(&self, start: &Start) -> &str {
        let first = start.nodes.first().and_then(|it| self.nodes.get(&it.node));
        first.map_or("", |node| &node.cluster)
    }

    /// Whether this part of a node of the cluster is free and is what the job asks of each node.
    fn part_fits(
        &self,
        context: &Context,
        job: &Job,
        spec: &JobSpec,
        cluster: &str,
        part: &StartNode,
    ) -> bool {
        self.nodes.get(&part.node).is_some_and(|node| {
            let free = capacity::free(node, self.indexes.holdings.get(&part.node));
            capacity::is_ready(node)
                && node.cluster == cluster
                && Requirements::of(spec).allow(node)
                && node_reservations::closed(node, workspace_of(&job.name), &context.now).is_none()
                && capacity::fits(spec, node, &free, part)
        })
    }

    /// Puts a free node in the place of a lost one, or of none, if the attempt still does without
    /// that.
    fn replace_lost(&mut self, context: &mut Context, replacement: &Replacement) {
        let fits = self.jobs.open(&replacement.job).is_some_and(|job| {
            let (Some(spec), Some(attempt), Some(part)) =
                (&job.spec, job.attempts.last(), &replacement.node)
            else {
                return false;
            };
            job.uid == replacement.uid
                && attempt.number == replacement.attempt
                && replaceable(attempt).any(|lost| lost.node == replacement.lost)
                && may_take(attempt, &replacement.lost, &part.node)
                && attempt
                    .nodes
                    .first()
                    .is_none_or(|first| self.is_gang(spec, [&*first.node, &part.node]))
                && self.part_fits(context, job, spec, cluster_of(job), part)
        });
        let (true, Some(part)) = (fits, &replacement.node) else {
            return;
        };
        let node = AttemptNode {
            epoch: context.index,
            ..self.attempt_node(part)
        };
        let Some(attempt) = self.jobs.attempt_mut(&replacement.job) else {
            return;
        };
        let mut nodes = attempt.nodes.iter();
        if let Some(position) = nodes.position(|n| n.node == replacement.lost) {
            joins::replace(attempt, position, node);
        }
        self.job_changed(context, &replacement.job);
    }

    fn attempt_node(&self, part: &StartNode) -> AttemptNode {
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
        let phase = if nodes.len() == 1 {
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
        let mut released = self.release_at_start(&start.job);
        released.extend(self.release_at_array_start(context, &start.job));
        for dependent in released {
            self.job_changed(context, &dependent);
        }
    }
}
