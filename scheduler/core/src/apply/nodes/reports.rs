//! Registers a node when its agent sends Hello, applies its reports, and marks it as lost.
//! [`super::deletion`] deletes nodes.
//!
//! A node's `session_epoch` is the index of the entry that last registered it. A report or a loss
//! that names an older session is ignored, because a newer Hello has already replaced that
//! information.

use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, AttemptPhase, Hello, Node, NodeState, Observed,
    ObservedAttempt, PowerState,
};
use trainyard_shared::health::reboot::SHUTTING_DOWN;
use trainyard_shared::names::NodeName;
use trainyard_store::v1::{MarkNodesLost, RegisterNode, ReportAttempts};

use crate::apply::context::{Applied, Context, incomplete, parse, required};
use crate::apply::jobs::joins;
use crate::apply::nodes::deletion::AgentResources;
use crate::apply::nodes::setup;
use crate::apply::nodes::witnesses::NOT_RESPONDING;
use crate::model::attempt::{advance, blame_first, epoch_of, mark_lost, merge_status, phase_of};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, RefusalKind, Reply};
use crate::model::replay::wording;
use crate::model::stops;
use crate::state::State;
use crate::state::nodes::is_lost_by_shutdown;

impl State {
    pub(in crate::apply) fn register_node(
        &mut self,
        context: &mut Context,
        command: &RegisterNode,
    ) -> Applied {
        let hello = required(&command.hello, "hello")?;
        let name = parse::<NodeName>(&format!("nodes/{}", hello.node))?.to_string();
        let nothing = Observed::default();
        let seen = hello.observed.as_ref().unwrap_or(&nothing);
        let observed = &seen.attempts;
        let rebooted = self
            .nodes
            .get(&name)
            .is_some_and(|n| !n.boot_id.is_empty() && n.boot_id != hello.boot_id);
        self.write_off_vanished(context, &name, observed, rebooted);

        let node = self.nodes.get_or_insert(&name, || Node {
            name: name.clone(),
            creation_time: Some(context.now),
            ..Node::default()
        });
        let moved = node.agent_address != hello.agent_address;
        take_over(node, hello);
        node.session_epoch = context.index;
        if node.idle_since.is_none() && !self.indexes.holdings.contains_key(&name) {
            node.idle_since = Some(context.now);
        }
        if node.power_state() != PowerState::On {
            node.set_power_state(PowerState::On);
            node.power_state_transition_time = Some(context.now);
        }
        let resolved = node.clone();
        let class = self.resolve_class(&resolved);
        if let Some(node) = self.nodes.get_mut(&name) {
            node.node_class = class;
        }
        if resolved.cluster.is_empty() {
            self.indexes.pool.insert(name.clone());
        }
        self.take_exports(&name, &seen.exports);
        self.merge_report(context, &name, observed);
        if rebooted {
            self.forgive(context, &name);
        }
        self.merge_conditions(context, &name, &seen.conditions);
        let setup = seen.setup.as_ref();
        self.overtake_setup(context, &name, setup);
        self.merge_setup(context, &name, setup);
        self.settle_node(context, &name, observed, true);
        if moved {
            self.tell_companions(context, &name);
        }
        context.node_changed(&name);
        let node = self.node(&name).ok_or_else(|| incomplete("node"))?;
        Ok(Reply::Node(Box::new(node)))
    }

    pub(in crate::apply) fn report_attempts(
        &mut self,
        context: &mut Context,
        command: &ReportAttempts,
    ) -> Applied {
        let node = Refusal::if_missing(self.nodes.get(&command.node), &command.node)?;
        if node.session_epoch != command.session_epoch {
            return Err(Refusal::new(
                RefusalKind::Aborted,
                &command.node,
                format!(
                    "{} has registered again since this report was sent",
                    command.node
                ),
            ));
        }
        if command.shut_down {
            if is_lost_by_shutdown(node) {
                self.merge_report(context, &command.node, &command.attempts);
                self.merge_conditions(context, &command.node, &[]);
                self.lose_node(context, &command.node, "the host shut down");
                context.changed(Change::Desired(command.node.clone()));
            }
            return Ok(Reply::None);
        }
        if self.take_exports(&command.node, &command.exports) {
            context.changed(Change::Node(command.node.clone()));
        }
        if self.level.has(Feature::KNOWN_FAULTS) {
            // A condition may explain the failed attempts of the same report.
            self.merge_conditions(context, &command.node, &command.conditions);
        }
        self.merge_report(context, &command.node, &command.attempts);
        self.merge_conditions(context, &command.node, &command.conditions);
        if self.level.has(Feature::STOP_AT_SHUTDOWN)
            && command.conditions.iter().any(|it| it.name == SHUTTING_DOWN)
        {
            self.stop_for_shutdown(context, &command.node);
        }
        self.merge_setup(context, &command.node, command.setup.as_ref());
        self.settle_node(context, &command.node, &command.attempts, false);
        let remains = AgentResources {
            attempts: &command.attempts,
            exports: &command.exports,
            has_setup: command.setup.is_some(),
        };
        if command.dismissed && self.may_go(&command.node, remains) {
            self.remove_node(context, &command.node);
        }
        Ok(Reply::None)
    }

    pub(in crate::apply) fn mark_nodes_lost(
        &mut self,
        context: &mut Context,
        command: &MarkNodesLost,
    ) -> Applied {
        for lost in &command.nodes {
            let Some(node) = self.nodes.get_mut(&lost.node) else {
                continue;
            };
            if node.session_epoch != lost.session_epoch || node.state() == NodeState::Lost {
                continue;
            }
            let reason = if context.user.is_empty() || !self.level.has(Feature::PRECISE_REASONS) {
                "no heartbeat within the lease and the fencing time: the host or its network is down".to_owned()
            } else {
                format!(
                    "its agent did not respond, and {} marked it as lost",
                    context.user
                )
            };
            self.lose_node(context, &lost.node, &reason);
        }
        Ok(Reply::None)
    }

    /// As [`State::mark_nodes_lost`], with another reason.
    pub(in crate::apply) fn mark_nodes_fenced(
        &mut self,
        context: &mut Context,
        command: &MarkNodesLost,
    ) -> Applied {
        let reply = self.mark_nodes_lost(context, command)?;
        for fenced in &command.nodes {
            if context.changes.contains(&Change::Node(fenced.node.clone()))
                && let Some(node) = self.nodes.get_mut(&fenced.node)
                && node.state() == NodeState::Lost
            {
                node.state_reason =
                    "its agent did not answer, so power.fence_command switched the host off"
                        .to_owned();
            }
        }
        Ok(reply)
    }

    pub(in crate::apply) fn abandon_starts(
        &mut self,
        context: &mut Context,
        command: &MarkNodesLost,
    ) -> Applied {
        for silent in &command.nodes {
            let epoch = self.nodes.get(&silent.node).map(|node| node.session_epoch);
            for name in self.jobs_on(&silent.node) {
                if epoch == Some(silent.session_epoch)
                    && self
                        .jobs
                        .open(&name)
                        .is_some_and(|job| stops::is_unstarted_on(job, &silent.node))
                    && let Some(attempt) = self.jobs.attempt_mut(&name)
                {
                    stops::abandon(attempt, &silent.node);
                    self.job_changed(context, &name);
                }
            }
        }
        Ok(Reply::None)
    }

    /// All ranks get their stop signal together, so that they can save a checkpoint.
    fn stop_for_shutdown(&mut self, context: &mut Context, node: &str) {
        for name in self.jobs_on(node) {
            let attempt = self.jobs.attempt_mut(&name);
            if attempt.is_some_and(|attempt| stops::shut_down(attempt, node)) {
                self.job_changed(context, &name);
            }
        }
    }

    /// Marks a node as lost. Its tasks must be dead.
    fn lose_node(&mut self, context: &mut Context, name: &str, reason: &str) {
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        node.set_state(NodeState::Lost);
        node.conditions.retain(|c| c.name != NOT_RESPONDING);
        if node.power_state() == PowerState::Stopping {
            node.set_power_state(PowerState::Off);
            node.power_state_transition_time = Some(context.now);
            node.state_reason = "it was switched off, since it was idle".to_owned();
        } else {
            reason.clone_into(&mut node.state_reason);
        }
        node.state_transition_time = Some(context.now);
        context.changed(Change::Node(name.to_owned()));
        self.write_off_vanished(context, name, &[], true);
        self.finish_leaving(context, name);
        self.node_counts_changed(context, name);
        self.finish_deletion(context, name);
    }

    /// Writes off the node's part of attempts that it had started and no longer has: all of them if
    /// `everything` (a loss or a reboot), otherwise those missing from `observed`.
    fn write_off_vanished(
        &mut self,
        context: &mut Context,
        node: &str,
        observed: &[ObservedAttempt],
        everything: bool,
    ) {
        let is_restored = self.level.has(Feature::SPARED_JOBS)
            && self
                .nodes
                .get(node)
                .is_some_and(|it| self.is_unseen_since_restore(it));
        // The backup does not know why the lost schedulers had such an attempt stopped.
        let was_stopped = |it: &ObservedAttempt| {
            is_restored
                && it
                    .status
                    .iter()
                    .any(|status| status.phase() == AttemptNodePhase::Cleaned)
        };
        for job_name in self.jobs_on(node) {
            let Some(job) = self.jobs.get_mut(&job_name) else {
                continue;
            };
            let uid = job.uid.clone();
            let Some(attempt) = job.attempts.last_mut() else {
                continue;
            };
            let (number, stopping) = (attempt.number, attempt.phase() == AttemptPhase::Stop);
            let Some(mine) = attempt.nodes.iter_mut().find(|n| n.node == node) else {
                continue;
            };
            let there = observed
                .iter()
                .any(|o| o.uid == uid && o.attempt == number && !was_stopped(o));
            let begun = stopping || phase_of(mine) != AttemptNodePhase::Unspecified;
            if everything || (begun && !there) {
                let is_cleaned = stopping && !everything && self.level.has(Feature::CLEANED_UNSEEN);
                if is_cleaned && phase_of(mine) != AttemptNodePhase::Lost {
                    // It did as it was told, and its agent was started again: the failure of the
                    // attempt is not its doing.
                    let status = mine.status.get_or_insert_default();
                    status.set_phase(AttemptNodePhase::Cleaned);
                } else {
                    mark_lost(mine);
                }
                advance(attempt);
                self.job_changed(context, &job_name);
            }
        }
    }

    /// The other nodes of its attempts, and of their sets, want to know where a node's agent is.
    fn tell_companions(&self, context: &mut Context, node: &str) {
        for job in self.holders(node).filter_map(|job| self.jobs.open(job)) {
            let jobs = self.open_jobs_of_set(job).chain([job]);
            let attempts = jobs.filter_map(|job| job.attempts.last());
            for companion in attempts.flat_map(|attempt| &attempt.nodes) {
                context.changed(Change::Desired(companion.node.clone()));
            }
        }
    }

    /// Takes over the statuses of the node's own attempts and moves these on.
    fn merge_report(&mut self, context: &mut Context, node: &str, observed: &[ObservedAttempt]) {
        let level = self.level;
        for report in observed {
            if self.observed_attempt(node, report).is_none() {
                continue;
            }
            let Some(status) = report.status.as_ref() else {
                continue;
            };
            let Some(job) = self.jobs.get_mut(&report.job) else {
                continue;
            };
            let mut parts = job
                .attempts
                .last_mut()
                .into_iter()
                .flat_map(|last| &mut last.nodes);
            let Some(mine) = parts.find(|n| n.node == node) else {
                continue;
            };
            let works = status.exit_code == Some(0);
            if merge_status(mine, status) {
                joins::follow_report(job, node, &context.now);
                if let Some(attempt) = job.attempts.last_mut() {
                    advance(attempt);
                    if level.has(Feature::STOP_GRACE) {
                        blame_first(attempt);
                    }
                }
                self.job_changed(context, &report.job);
                if works {
                    self.forget_faults(context, node);
                }
            }
        }
    }

    /// A node that has nothing but what is its own takes work, once it is set up for its cluster.
    /// One that registers with more is cleaning up first; on a node that takes work, attempts end
    /// all the time, and what they hold is only given away when it is cleaned.
    fn settle_node(
        &mut self,
        context: &mut Context,
        name: &str,
        observed: &[ObservedAttempt],
        registers: bool,
    ) {
        let clean = self.is_clean(name, observed);
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        if !clean && !registers && node.state() == NodeState::Lost {
            return;
        }
        let (state, reason) = if clean {
            setup::state(node)
        } else if registers || node.state() == NodeState::Cleaning {
            let reason = if self.recovery.is_some() && self.level.has(Feature::SPARED_JOBS) {
                "it has jobs that the restored backup does not know; see `trainyard status`"
            } else {
                "stopping the tasks of attempts that were requeued while the node was unreachable"
            };
            (NodeState::Cleaning, reason.to_owned())
        } else {
            setup::state(node)
        };
        self.set_node_state(context, name, state, reason);
        self.finish_leaving(context, name);
    }

    /// Sets state and reason, and tells those who care.
    pub(in crate::apply) fn set_node_state(
        &mut self,
        context: &mut Context,
        name: &str,
        state: NodeState,
        reason: String,
    ) {
        let reason = wording::stored(reason, self.level);
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        if node.state() == state && node.state_reason == reason {
            return;
        }
        if node.state() != state {
            node.set_state(state);
            node.state_transition_time = Some(context.now);
        }
        node.state_reason = reason;
        context.changed(Change::Node(name.to_owned()));
        context.changed(Change::Placement);
        self.node_counts_changed(context, name);
    }

    /// The counts of the node's cluster have changed.
    fn node_counts_changed(&mut self, context: &mut Context, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        if !node.cluster.is_empty() {
            context.changed(Change::Cluster(node.cluster.clone()));
        }
    }

    /// To be called when an attempt starts or ends on a node, after the indexes are up to date.
    pub(in crate::apply) fn node_use_changed(&mut self, context: &mut Context, name: &str) {
        let busy = self.is_busy(name);
        if let Some(node) = self.nodes.get_mut(name) {
            if busy {
                node.idle_since = None;
            } else if node.idle_since.is_none() {
                node.idle_since = Some(context.now);
            }
        }
        context.changed(Change::Desired(name.to_owned()));
        self.finish_leaving(context, name);
    }

    /// The node's part of the live attempt that was observed; `None` if it is not, or no longer,
    /// the node's.
    pub(crate) fn observed_attempt(
        &self,
        node: &str,
        observed: &ObservedAttempt,
    ) -> Option<(&Attempt, &AttemptNode)> {
        let job = self.jobs.open(&observed.job)?;
        let attempt = job.attempts.last()?;
        let same = job.uid == observed.uid && attempt.number == observed.attempt;
        if !same || attempt.phase() == AttemptPhase::Ended {
            return None;
        }
        let mine = |n: &&AttemptNode| n.node == node && epoch_of(attempt, n) == observed.epoch;
        attempt.nodes.iter().find(mine).map(|mine| (attempt, mine))
    }

    /// Whether everything that a node has is its own: nothing is left of attempts that were taken
    /// from it.
    pub(crate) fn is_clean(&self, node: &str, attempts: &[ObservedAttempt]) -> bool {
        use trainyard_proto::v1::AttemptNodePhase;
        attempts.iter().all(|observed| {
            let gone = observed
                .status
                .as_ref()
                .is_some_and(|s| s.phase() == AttemptNodePhase::Cleaned);
            gone || self
                .observed_attempt(node, observed)
                .is_some_and(|(_, mine)| phase_of(mine) != AttemptNodePhase::Lost)
        })
    }
}

fn take_over(node: &mut Node, hello: &Hello) {
    node.certificate_revoked = false;
    super::hardware::replace_inventory(node, hello.inventory.clone());
    node.agent_address = hello.agent_address.clone();
    node.agent_version = hello.agent_version.clone();
    node.boot_id = hello.boot_id.clone();
    node.reported_node_class = hello.node_class.clone();
    node.node_class_is_set = hello.node_class_is_set;
}
