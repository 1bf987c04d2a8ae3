//! Reports the processes of an attempt that the kernel killed for lack of memory, whether or not
//! the job fails because of them.

use std::time::Duration;

use trainyard_shared::job::{memory, oom_kills};

use super::Runner;
use crate::attempt::problem::node_name;

/// Time between two checks while the tasks run.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(10);

impl Runner {
    /// Writes new kills to the execution log and to the status. Returns whether there were any.
    pub(super) fn note_oom_kills(&mut self) -> bool {
        let Some(layout) = &self.layout else {
            return false;
        };
        let groups = self.memory_groups(layout);
        let kills: u64 = groups.iter().map(|it| it.killed_for_memory()).sum();
        let kills = u32::try_from(kills).unwrap_or(u32::MAX);
        let is_at_limit = self.has_reached_memory_limit();
        let status = &mut self.progress.status;
        if kills <= status.oom_kills {
            return false;
        }
        let (spec, node) = (self.assignment.spec.as_ref(), node_name(&self.assignment));
        // Samples miss a sudden peak, from which clients tell whether the job reached its limit.
        if is_at_limit && let Some(resources) = spec.and_then(|spec| spec.resources_per_node) {
            let limit = memory::limit_bytes(&resources);
            status.peak_memory_bytes = status.peak_memory_bytes.max(limit);
        }
        let (new, peak) = (kills - status.oom_kills, status.peak_memory_bytes);
        self.log.line(&oom_kills::sentence(spec, &node, new, peak));
        status.oom_kills = kills;
        true
    }

    /// False only if the kernel shows that the job stayed below its limit.
    pub(super) fn has_reached_memory_limit(&self) -> bool {
        let groups = self.layout.iter().flat_map(|it| self.memory_groups(it));
        let mut answers = groups.filter_map(|group| group.has_reached_memory_limit());
        answers.next().unwrap_or(true)
    }
}
