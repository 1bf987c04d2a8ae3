//! What the leader knows about the witnesses, and what that proves about a silent node's lease.
//!
//! A node without a leader extends its lease when a majority of its witnesses confirms that they
//! have no leader either. It extends only a lease that has not expired. Suppose that a majority of
//! the witnesses confirmed nothing during a whole lease and fencing time. Any two majorities share
//! a witness, so the node got no extension in that period: at its end, the lease has expired for
//! good. The leader waits for such a period before it declares a node lost. `docs/dev/failures.md`
//! has the whole argument.
//!
//! Times are milliseconds of the leader's monotonic clock. No witness's clock matters.

use std::collections::BTreeMap;

use trainyard_proto::v1::{Node, WitnessReport, WitnessSet};

use crate::state::State;
use crate::state::nodes::is_live;

impl State {
    /// The sets of witnesses that nodes may be using, oldest first.
    pub fn witness_sets(&self) -> &[WitnessSet] {
        &self.witness_sets
    }

    /// Whether a node may keep its lease without a leader.
    pub fn has_witnesses(&self) -> bool {
        self.witness_sets.iter().any(|set| set.lease_ms > 0)
    }

    /// Nodes that may still run tasks of the schedulers that were lost before a restore.
    pub fn nodes_unseen_since_restore(&self) -> impl Iterator<Item = &str> {
        let nodes = self.nodes.values().filter(|node| is_live(node));
        let unseen = nodes.filter(|node| self.is_unseen_since_restore(node));
        unseen.map(|node| node.name.as_str())
    }

    pub(crate) fn is_unseen_since_restore(&self, node: &Node) -> bool {
        self.recovery
            .is_some_and(|recovery| node.session_epoch < recovery.index)
    }
}

/// The agents' reports in one term.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reports {
    by_node: BTreeMap<String, Period>,
}

/// A period in which an agent confirmed no outage.
#[derive(Debug, Clone, Copy)]
struct Period {
    token: u64,
    /// When the first heartbeat with this token arrived.
    from_ms: u64,
    /// The latest heartbeat with this token was sent after this time.
    until_ms: u64,
    /// When that heartbeat arrived.
    heard_ms: u64,
    /// The agent uses no earlier set.
    generation: u64,
}

impl Reports {
    /// Records the report in a heartbeat.
    pub(crate) fn take(&mut self, node: &str, report: Option<WitnessReport>, now_ms: u64) {
        let Some(report) = report else {
            return;
        };
        let known = self.period(node);
        let period = Period {
            token: report.token,
            from_ms: known
                .filter(|known| known.token == report.token)
                .map_or(now_ms, |known| known.from_ms),
            until_ms: report.leader_ms.min(now_ms),
            heard_ms: now_ms,
            generation: report.generation,
        };
        match self.by_node.get_mut(node) {
            Some(entry) => *entry = period,
            None => drop(self.by_node.insert(node.to_owned(), period)),
        }
    }

    /// Whether the node has sent a heartbeat.
    pub(crate) fn has_reported(&self, node: &str) -> bool {
        self.by_node.contains_key(node)
    }

    /// The earliest generation that the node may still use.
    pub(crate) fn generation(&self, node: &str) -> u64 {
        self.period(node).map_or(0, |period| period.generation)
    }

    /// Whether the witnesses prove that a lease has expired permanently. The node uses no set
    /// before `generation`, and every lease that it has from a leader has expired at `expiry_ms`.
    pub(crate) fn prove_expiry(&self, state: &State, generation: u64, expiry_ms: u64) -> bool {
        // One moment for all sets: between two different ones, the node could have changed its set.
        let holds_at = |at_ms: u64| {
            sets_from(state, generation).all(|set| {
                let covers =
                    |period: &Period| (proof_ms(set, period)..=period.until_ms).contains(&at_ms);
                self.periods(state, set).filter(covers).count() > set.witnesses.len() / 2
            })
        };
        let periods = sets_from(state, generation).flat_map(|set| self.periods(state, set));
        let ends = periods.map(|period| period.until_ms);
        let mut moments = ends.filter(|at_ms| *at_ms > expiry_ms).chain([expiry_ms]);
        moments.any(holds_at)
    }

    /// From when [`Reports::prove_expiry`] can succeed, if the witnesses that were heard after
    /// `heard_ms` keep responding. `None`: they are too few.
    pub(crate) fn forecast(&self, state: &State, generation: u64, heard_ms: u64) -> Option<u64> {
        sets_from(state, generation).try_fold(0, |latest_ms: u64, set| {
            let responding = self.periods(state, set);
            let responding = responding.filter(|period| period.heard_ms >= heard_ms);
            let mut times: Vec<u64> = responding.map(|period| proof_ms(set, &period)).collect();
            times.sort_unstable();
            Some(latest_ms.max(*times.get(set.witnesses.len() / 2)?))
        })
    }

    fn period(&self, node: &str) -> Option<Period> {
        self.by_node.get(node).copied()
    }

    /// The periods of a set's witnesses. A node that has moved does not count, because another
    /// agent may respond at its old address.
    fn periods<'a>(
        &'a self,
        state: &'a State,
        set: &'a WitnessSet,
    ) -> impl Iterator<Item = Period> + 'a {
        set.witnesses.iter().filter_map(|witness| {
            let node = state.nodes.get(&witness.node)?;
            self.period(&witness.node)
                .filter(|_| node.agent_address == witness.address)
        })
    }
}

/// The sets from `generation` on that extend leases.
fn sets_from(state: &State, generation: u64) -> impl Iterator<Item = &WitnessSet> {
    let sets = state.witness_sets().iter();
    sets.filter(move |set| set.lease_ms > 0 && set.generation >= generation)
}

/// When a period has lasted for a whole lease and fencing time.
fn proof_ms(set: &WitnessSet, period: &Period) -> u64 {
    let span_ms = set.lease_ms.saturating_add(set.fence_ms);
    period.from_ms.saturating_add(span_ms)
}
