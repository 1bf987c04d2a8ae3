//! Describes the processes of a job that the kernel killed for lack of memory, in the same words
//! everywhere. Pure.

use trainyard_proto::v1::{Job, JobSpec};

use super::memory;

/// One sentence about `kills` processes on a node, where the job has used up to `peak_bytes`.
#[must_use]
pub fn sentence(spec: Option<&JobSpec>, node: &str, kills: u32, peak_bytes: u64) -> String {
    let processes = match kills {
        1 => "1 process".to_owned(),
        _ => format!("{kills} processes"),
    };
    let resources = spec.and_then(|spec| spec.resources_per_node);
    let resources = resources.unwrap_or_default();
    let remedy = match memory::describe(&resources) {
        Some((limit, _)) if !memory::is_at_limit(peak_bytes, memory::limit_bytes(&resources)) => {
            return format!(
                "{node} ran out of memory, and the kernel killed {processes} of the job, which was within its {limit}."
            );
        }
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
        let status = node.status.as_ref()?;
        let (kills, peak) = (status.oom_kills, status.peak_memory_bytes);
        (kills > 0).then(|| sentence(job.spec.as_ref(), &node.node, kills, peak))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_uses_the_terms_of_the_job() {
        let mut spec = JobSpec::default();
        assert!(sentence(Some(&spec), "n", 1, 0).ends_with("with `resourcesPerNode.memoryGB`."));
        spec.slurm_settings = Some(Box::default());
        assert!(sentence(Some(&spec), "n", 1, 0).ends_with("with `--mem`."));
    }

    #[test]
    fn a_job_is_blamed_only_for_its_own_limit() {
        let mut spec = JobSpec::default();
        spec.resources_per_node.get_or_insert_default().memory_gb = 1;
        let said = |peak| sentence(Some(&spec), "n", 1, peak);
        assert!(said(500 << 20).starts_with("n ran out of memory"));
        assert!(said(memory::GB).contains("request more than 1 GB"));
    }
}
