//! Verifies and applies placement's plan, part by part. A part that no longer fits is skipped, and
//! the leader plans again from the new state.

use trainyard_proto::v1::{AttemptNode, Job, NodeDeallocationOption, PowerState};
use trainyard_store::v1::{
    ApplyPlan, ClusterTarget, NodeAssignment, NodeRelease, Preemption, ReleaseCause, Replacement,
    TerminateCause, TrialEnd,
};

use crate::apply::context::{Applied, Context};
use crate::model::attempt::{may_take, replaceable};
use crate::model::job::{cluster_of, clusters_of, is_early, is_startable, queue_key, workspace_of};
use crate::model::joins;
use crate::model::levels::Feature;
use crate::model::outcome::Reply;
use crate::model::run_time::trial_end;
use crate::model::{capacity, stops};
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
        for end in &command.trial_ends {
            self.end_trial(context, end);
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
        self.apply_starts(context, &command.starts);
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
        } else if !preemption.waiting_job.is_empty() {
            let waits = self.jobs.open(&preemption.waiting_job);
            waits.is_some_and(is_startable)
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

    fn end_trial(&mut self, context: &mut Context, end: &TrialEnd) {
        let is_meant = |job: &Job| job.uid == end.uid && trial_end(job).is_some();
        if !self.jobs.open(&end.job).is_some_and(is_meant) {
            return;
        }
        match self.jobs.attempt_mut(&end.job) {
            Some(trial) if end.continues => trial.out_of_turn = false,
            Some(trial) => stops::end_trial(trial),
            None => return,
        }
        self.job_changed(context, &end.job);
        if end.continues {
            self.release_after_start(context, &end.job);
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
                && self.part_fits(context, (job, spec), cluster_of(job), part, &[])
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
}
