//! Applies the rules to the nodes of a batch, and turns what has changed into effects.

use std::collections::BTreeMap;

use trainyard_proto::v1::{BatchAiError, FailureCause, Node, NodeCondition, NodeConditionSeverity};
use trainyard_shared::health::outage;
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{NodeEffect, NodeRecord};

use super::batch::{Batch, Draft};
use super::record::{self, IN_A_ROW, REMEMBERED_S};
use super::{backoff, quarantine};
use crate::apply::nodes::health::{JOBS_FAIL, JOBS_FAIL_IN_A_ROW, is_of_failures, reports_error};
use crate::model::cause::SUSPECTED_NODE;
use crate::state::index::failed_checks::{budget, is_doubtful};
use crate::state::{another_user_waits, nodes_of};

/// The failures by which nodes are compared.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    All,
    /// Those whose error names the node.
    Named,
    User(String),
}

/// For a cluster: whether jobs keep failing on most of its nodes, which points at the jobs.
type Widespread<'a> = BTreeMap<(&'a str, Scope), bool>;

impl<'a> Batch<'a> {
    pub(super) fn review(&mut self) -> Vec<NodeEffect> {
        let (state, now) = (self.state, self.now.seconds);
        for Draft { record, .. } in self.nodes.values_mut() {
            record
                .failures
                .retain(|failure| now.abs_diff(failure.time) < REMEMBERED_S);
            for run in state.running_on(&record.node.clone()) {
                let ran_s = run
                    .1
                    .launch_time
                    .map_or(0, |launch| now.saturating_sub(launch.seconds));
                record::add_run(record, run, ran_s);
            }
        }
        let nodes: Vec<&Node> = self
            .nodes
            .keys()
            .filter_map(|name| state.nodes.get(name))
            .collect();
        let mut widespread = Widespread::new();
        let effects = nodes.into_iter().filter_map(|node| {
            self.review_quarantine(node);
            let warning = self.review_series(node, &mut widespread);
            self.effect(node, warning)
        });
        effects.collect()
    }

    fn is_widespread(&self, cluster: &'a str, scope: Scope, known: &mut Widespread<'a>) -> bool {
        *known
            .entry((cluster, scope))
            .or_insert_with_key(|(_, scope)| {
                let failing = self.records().filter(|record| {
                    let node = self
                        .state
                        .nodes
                        .get(&record.node)
                        .filter(|node| node.cluster == cluster);
                    record::has_recent_failure(record, self.now.seconds)
                        && node.is_some_and(|node| match scope {
                            Scope::All => record::open(record).count() >= IN_A_ROW,
                            Scope::Named => is_named(record),
                            Scope::User(user) => backoff::covers(record, node, user),
                        })
                });
                2 * failing.count() > self.state.node_counts(cluster).0
            })
    }

    /// Ends the backoffs that have lost their reason, and returns the node's warning.
    fn review_series(&mut self, node: &'a Node, widespread: &mut Widespread<'a>) -> Option<String> {
        let mut record = self.draft(&node.name).record.clone();
        let mut backoffs = std::mem::take(&mut record.backoffs);
        backoffs.retain(|backoff| {
            backoff::keep_failing(&record, &backoff.user)
                && (self.requeued_users.contains(&backoff.user)
                    || backoff::has_backlog(self.state, &node.cluster, backoff)
                    || backoff::has_retry(self.state, &node.cluster, backoff))
                && !self.is_widespread(&node.cluster, Scope::User(backoff.user.clone()), widespread)
        });
        // Retries may still succeed, so their first pause is no reason for a warning.
        let warned = backoffs.iter().filter(|backoff| {
            backoff::is_extended(backoff)
                || backoff::has_backlog(self.state, &node.cluster, backoff)
        });
        let warned: Vec<&str> = warned.map(|backoff| &*backoff.user).collect();
        let scope = if is_named(&record) {
            Scope::Named
        } else {
            Scope::All
        };
        let has_peers = self.state.node_counts(&node.cluster).0 > 1;
        let count = record::open(&record).count();
        let stands_out = !warned.is_empty()
            || count >= IN_A_ROW
                && record::has_recent_failure(&record, self.now.seconds)
                && !(has_peers && self.is_widespread(&node.cluster, scope, widespread));
        for failure in record
            .failures
            .iter_mut()
            .filter(|it| stands_out && !it.is_cleared && !it.is_inconclusive && !it.is_in_series)
        {
            failure.is_in_series = count >= 2 * IN_A_ROW || warned.contains(&&*failure.user);
            if failure.is_in_series
                && failure.is_final
                && let Some(verdict) = self.amend(&failure.job, failure.epoch)
                && let Some(error) = verdict.errors.first_mut()
            {
                error
                    .details
                    .push(detail(SUSPECTED_NODE, node.name.as_str()));
            }
        }
        record.backoffs = backoffs;
        let warning = backoff::warning(&record, node).filter(|_| stands_out);
        self.draft(&node.name).record = record;
        warning
    }

    fn review_quarantine(&mut self, node: &Node) {
        let (state, now) = (self.state, self.now);
        let has_outage = outage::among(&node.conditions).is_some();
        let draft = self.draft(&node.name);
        let is_fixed = std::mem::replace(&mut draft.record.has_outage, has_outage) && !has_outage;
        if is_fixed {
            draft.record.failures.clear();
        }
        draft.quarantine = draft
            .quarantine
            .take()
            .and_then(|current| quarantine::advance(current, is_fixed, now));
        if draft.has_evidence
            && quarantine::is_proven(state, &draft.record, draft.quarantine.is_some())
            && !reports_error(node)
            && !state.is_blame_suspended(&node.name)
        {
            self.start_quarantine(node);
        }
        // One user's jobs must not take a node from the others.
        if let Some(current) = &mut self.draft(&node.name).quarantine {
            // An auto-scaling cluster returns a quarantined node to the pool.
            let mut clusters = state
                .clusters
                .keys()
                .filter(|name| node.cluster.is_empty() || **name == node.cluster);
            current.partial |= !current.user.is_empty()
                && clusters.any(|name| another_user_waits(state, name, &current.user));
        }
    }

    fn start_quarantine(&mut self, node: &Node) {
        let (now, index) = (self.now, self.state.index());
        let draft = self.draft(&node.name);
        let record = draft.record.clone();
        let faults = quarantine::faults(&record);
        let mut next = quarantine::next(draft.quarantine.clone(), &faults, now);
        next.reason.clone_from(&record.reason);
        let is_chance = |user: &str| {
            self.records()
                .any(|other| quarantine::shows_chance(self.state, other, user, &node.name))
        };
        if !next.reported_by_node
            && (faults
                .iter()
                .any(|fault| fault.has_run && is_chance(&fault.user))
                || !self.can_spare(node))
        {
            return;
        }
        let draft = self.draft(&node.name);
        (draft.quarantine, draft.record.settled_epoch) = (Some(next), index);
        let blamed = record::open(&record)
            .filter(|it| it.epoch > record.settled_epoch && (it.is_final || it.has_run));
        for failure in blamed {
            let Some(verdict) = self.amend(&failure.job, failure.epoch) else {
                continue;
            };
            if verdict.cause() == FailureCause::User {
                verdict.set_cause(FailureCause::Node);
            }
            verdict.errors.push(BatchAiError {
                code: ErrorCode::NodeQuarantined.into(),
                message: format!(
                    "{} is the likely cause, and was quarantined. `trainyard job retry --blamed-node {}` queues the jobs that it has failed.",
                    node.name,
                    last_segment(&node.name)
                ),
                details: vec![detail("node", node.name.as_str())],
            });
        }
    }

    /// Whether the cluster can lose one more node on evidence that could be wrong.
    fn can_spare(&self, node: &Node) -> bool {
        let is_out = |other: &&Node| {
            let quarantine = self
                .nodes
                .get(&other.name)
                .and_then(|draft| draft.quarantine.as_ref());
            quarantine.is_some_and(|it| !it.on_probation && !it.partial && !it.reported_by_node)
                || other
                    .conditions
                    .iter()
                    .any(|it| is_doubtful(it, self.state.level) && !it.tolerated)
        };
        let quarantined = self
            .state
            .indexes
            .quarantined
            .iter()
            .filter_map(|name| self.state.nodes.get(name));
        let released = quarantined.filter(|other| other.cluster.is_empty());
        let nodes: Vec<&Node> = nodes_of(self.state, &node.cluster)
            .filter(|other| !other.leaving)
            .chain(released)
            .collect();
        nodes.iter().copied().filter(is_out).count() < budget(nodes.len())
    }

    /// `None` if nothing has changed.
    fn effect(&self, node: &Node, warning: Option<String>) -> Option<NodeEffect> {
        let Draft {
            record, quarantine, ..
        } = self.nodes.get(&node.name)?;
        let known = || {
            node.conditions
                .iter()
                .filter(|condition| is_of_failures(condition))
        };
        let found = match quarantine {
            Some(quarantine) => Some((JOBS_FAIL, quarantine::describe(node, quarantine))),
            None => {
                warning.map(|text| (JOBS_FAIL_IN_A_ROW, (NodeConditionSeverity::Warning, text)))
            }
        };
        let condition = found.map(|(name, (severity, message))| NodeCondition {
            name: name.to_owned(),
            severity: severity.into(),
            message,
            time: known()
                .find(|known| known.name == name)
                .map_or(Some(*self.now), |known| known.time),
            tolerated: false,
        });
        let awaits_successes = quarantine.is_some() || record::uncleared(record).next().is_some();
        let effect = NodeEffect {
            node: node.name.clone(),
            version: record.version,
            record: (awaits_successes || !record.failures.is_empty()).then(|| NodeRecord {
                awaits_successes,
                ..record.clone()
            }),
            quarantine: quarantine.clone(),
            conditions: Vec::from_iter(condition),
            faults: u32::try_from(quarantine::faults(record).len()).unwrap_or(u32::MAX),
        };
        let is_stored = effect.record.as_ref() == self.state.node_records.get(&node.name)
            && effect.quarantine == node.quarantine
            && known().eq(&effect.conditions);
        (!is_stored).then_some(effect)
    }
}

fn is_named(record: &NodeRecord) -> bool {
    record::open(record)
        .filter(|failure| failure.is_named)
        .count()
        >= IN_A_ROW
}
