//! Ends the quarantines and warnings of the old rules: by time while a site is still below level
//! 20, and when it rises.

use prost_types::Timestamp;
use trainyard_store::v1::{NodeRecord, NodeVerdict, Verdict};

use super::quick_failures::is_review_due;
use super::similar_failures::is_expired;
use crate::apply::context::Context;
use crate::model::levels::Feature;
use crate::state::{State, another_user_waits};

impl State {
    pub(crate) fn expiries_before_20(&self, now: &Timestamp) -> Vec<NodeVerdict> {
        if self.level.has(Feature::VERDICTS) {
            return Vec::new();
        }
        let quarantines = self.indexes.quarantined.iter().filter_map(|name| {
            let node = self.nodes.get(name)?;
            let quarantine = node.quarantine.as_ref()?;
            if is_expired(quarantine, now) {
                return Some((name, Verdict::Expired));
            }
            let may_narrow =
                !quarantine.partial && !quarantine.on_probation && !quarantine.user.is_empty();
            (may_narrow && another_user_waits(self, &node.cluster, &quarantine.user))
                .then_some((name, Verdict::Narrow))
        });
        let due = self
            .failures
            .values()
            .filter(|record| is_review_due(record, now.seconds));
        let all = quarantines.chain(due.map(|record| (&record.node, Verdict::Review)));
        all.map(|(node, verdict)| NodeVerdict {
            node: node.clone(),
            verdict: verdict.into(),
            similar_jobs: 0,
        })
        .collect()
    }

    pub(in crate::apply) fn forget_outage_before_20(&mut self, node: &str, has_ended: bool) {
        // The outage explains the failures. A quarantine has its own end, and needs them for the
        // probation.
        let is_in_service = self
            .nodes
            .get(node)
            .is_some_and(|it| it.quarantine.is_none());
        if has_ended && is_in_service {
            self.similar.forget_node(node);
        }
    }

    /// Drops the old evidence, and hands the quarantines of whole nodes to the leader.
    pub(in crate::apply) fn rise_to_20(&mut self, context: &mut Context) {
        self.similar.0.clear();
        for node in self.failures.clone().keys() {
            self.forget_failures(context, node);
        }
        for node in self
            .nodes
            .values()
            .filter(|node| node.quarantine.is_some() || node.faults > 0)
        {
            let record = NodeRecord {
                node: node.name.clone(),
                version: context.index,
                ..NodeRecord::default()
            };
            self.node_records.insert(node.name.clone(), record);
        }
        context.changed(crate::model::outcome::Change::Placement);
    }
}
