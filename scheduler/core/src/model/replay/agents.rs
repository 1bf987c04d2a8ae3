//! What a job needed of an agent while agents had a flag for each ability.

use trainyard_proto::v1::{IfExists, JobSpec, Node};

use crate::model::levels::{Feature, Level};

/// Whether the node's agent has the flags that the job needs. Every agent that a leader accepts has
/// all of them.
pub(crate) fn can_run(node: &Node, spec: &JobSpec, level: Level) -> bool {
    let agent = node.inventory.as_ref();
    let has_context = spec.context.is_some() || spec.inherit_environment;
    let shares_files = spec.if_exists() == IfExists::Continue || spec.set_member.is_some();
    level.has(Feature::AGENT_LEVELS)
        || (spec.slurm_settings.is_none() || agent.is_some_and(|it| it.runs_slurm_jobs))
            && (!has_context || agent.is_some_and(|it| it.unpacks_contexts))
            && (!shares_files || agent.is_some_and(|it| it.continues_jobs))
}
