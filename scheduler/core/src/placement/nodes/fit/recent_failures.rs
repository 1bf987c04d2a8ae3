//! Keeps jobs off the nodes and GPUs on which jobs have failed.

use super::FreeCapacity;
use crate::model::capacity::{self, Part, Shape};
use crate::placement::nodes::suspects::NodeGpus;
use crate::placement::run_time::ExpectedRunTime;
use crate::verdicts::record::has_recent_failure;

impl FreeCapacity<'_> {
    /// Whether the node could ever hold the part without these GPUs, and if so, whether it can now.
    pub(crate) fn fits_beside(&self, (node, gpus): &NodeGpus<'_>, part: Part) -> Option<bool> {
        let place = self.fleet?.place(node).ok()?;
        let wanted = part.gpus as usize;
        if part.whole_node
            || gpus.is_empty()
            || wanted + gpus.len() > self.fleet_node(place)?.size.gpus as usize
        {
            return None;
        }
        let free = match self.taken.get(&place) {
            Some(free) => free.gpus.clone(),
            None => capacity::free(self.node(place)?, self.state.indexes.holdings.get(*node)).gpus,
        };
        Some(free.iter().filter(|gpu| !gpus.contains(gpu)).count() >= wanted)
    }

    /// Like [`FreeCapacity::choose`], but a gang passes over nodes with a recent failure if others
    /// are as good. One failure proves nothing, so this never delays a job, gives it fewer nodes or
    /// spreads it over more switches.
    pub(super) fn choose_reliable(
        &self,
        shape: &Shape,
        now: i64,
        length: ExpectedRunTime,
        allowed: impl Fn(&str) -> bool,
    ) -> Option<Vec<usize>> {
        let best = self.choose(shape, now, length, &allowed)?;
        let has_failed = |node: &str| {
            self.state
                .node_records
                .get(node)
                .is_some_and(|record| has_recent_failure(record, now))
        };
        let mut nodes = best.iter().filter_map(|index| self.fleet_node(*index));
        if best.len() < 2 || !nodes.any(|node| has_failed(&node.name)) {
            return Some(best);
        }
        let spread = |nodes: &[usize]| self.domains.map(|domains| domains.spread(nodes));
        let others = self
            .choose(shape, now, length, |node| {
                allowed(node) && !has_failed(node)
            })
            .filter(|others| others.len() == best.len() && spread(others) <= spread(&best));
        others.or(Some(best))
    }
}
