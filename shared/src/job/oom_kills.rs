//! Describes the processes of a job that the kernel killed for lack of memory, in the same words
//! everywhere. Pure.

use trainyard_proto::v1::{Job, JobSpec};

use super::memory;

/// One sentence about `kills` processes on a node.
#[must_use]
pub fn sentence(spec: Option<&JobSpec>, node: &str, kills: u32) -> String {
    let processes = match kills {
        1 => "1 process".to_owned(),
        _ => format!("{kills} processes"),
    };
    let resources = spec.and_then(|spec| spec.resources_per_node);
    let resources = resources.unwrap_or_default();
    let remedy = match memory::describe(&resources) {
        Some((limit, key)) => format!(
            "request more than {limit} with {}",
            memory::option(spec, key)
        ),
        None if resources.all_memory => "use nodes with more memory".to_owned(),
        None => format!("reserve memory with {}", memory::option(spec, "memoryGB")),
    };
    format!("The job ran out of memory on {node}, and the kernel killed {processes}; {remedy}.")
}

/// A sentence for each node of the latest attempt on which processes were killed, unless the job's
/// error already reports that.
#[must_use]
pub fn warnings(job: &Job) -> Vec<String> {
    let errors = job.execution_info.iter().flat_map(|info| &info.errors);
    let mut details = errors.flat_map(|error| &error.details);
    if details.any(|it| it.name == "cause" && it.value == "OutOfMemory") {
        return Vec::new();
    }
    let nodes = job.attempts.last().into_iter().flat_map(|it| &it.nodes);
    let warnings = nodes.filter_map(|node| {
        let kills = node.status.as_ref()?.oom_kills;
        (kills > 0).then(|| sentence(job.spec.as_ref(), &node.node, kills))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_uses_the_terms_of_the_job() {
        let mut spec = JobSpec::default();
        assert!(sentence(Some(&spec), "n", 1).ends_with("with `resourcesPerNode.memoryGB`."));
        spec.slurm_settings = Some(Box::default());
        assert!(sentence(Some(&spec), "n", 1).ends_with("with `--mem`."));
    }
}
