//! Reduces a job to a `JobSummary`. It copies nothing that `GetJob` hides from a reader, and no
//! message that could name another job.

use trainyard_proto::v1::{
    AllocatedGpus, Attempt, AttemptSummary, ExecutionState, Job, JobArrayMember, JobDependency,
    JobSetPosition, JobSpec, JobSummary, JobSummaryDetails, ListJobSummariesRequest,
    NumberedDependency,
};
use trainyard_shared::job::accessors::{
    self, SINGLETON_SUFFIX, has_ended, held_nodes, is_cancelled, is_held,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::heterogeneous::has_script;
use trainyard_shared::job::steps::add_totals;
use trainyard_shared::job::{shapes, slurm_tasks};

use crate::model::capacity::{self, count};
use crate::model::digest::shown_attempt;
use crate::model::job::{begin_time, cluster_of, clusters_of, limit_s};
use crate::state::State;

const MAX_DEPENDENCIES: usize = 100;
const MAX_EARLIER_ATTEMPTS: usize = 100;

/// The clusters in which the job is queued, or the one in which it ran.
pub(super) fn clusters(job: &Job) -> impl Iterator<Item = &str> {
    let is_queued = job.execution_state() == ExecutionState::Queued;
    clusters_of(job).filter(move |cluster| is_queued || *cluster == cluster_of(job))
}

/// The job's place in an array that is no set.
pub(super) fn array(job: &Job) -> Option<&JobArrayMember> {
    job.array.as_ref().filter(|array| array.set.is_empty())
}

/// The number of the job's array or set.
pub(super) fn array_number(job: &Job) -> Option<u32> {
    Some(accessors::array_number(job.number, job.array.as_ref()?))
}

/// The row without `name`, `number` and `array_indexes`, since `job` may be the base job of an
/// array.
pub(super) fn summary(state: &State, job: &Job, request: &ListJobSummariesRequest) -> JobSummary {
    let Some(spec) = &job.spec else {
        return JobSummary::default();
    };
    let latest = shown_attempt(job);
    let earlier = &job.attempts[..job.attempts.len() - usize::from(latest.is_some())];
    let info = job.execution_info.as_ref().filter(|_| has_ended(job));
    let summarise = |it| attempt(state, spec, it, request.include_steps);
    let mut row = JobSummary {
        display_name: spec.display_name.clone(),
        user: job.user.clone(),
        clusters: clusters(job).map(str::to_owned).collect(),
        state: accessors::reported_state(job).into(),
        creation_time: job.creation_time,
        node_count: spec.node_count,
        resources_per_node: spec.resources_per_node,
        time_limit_seconds: limit_s(job),
        attempt: latest.map(|it| summarise(it).into()),
        priority: spec.scheduling_priority,
        array_number: array(job).and(array_number(job)).unwrap_or(0),
        set: job
            .array
            .as_ref()
            .filter(|it| !it.set.is_empty())
            .map(|member| JobSetPosition {
                name: member.set.clone(),
                number: accessors::array_number(job.number, member),
                size: member.size,
            }),
        max_running_jobs: job.array.as_ref().map_or(0, |array| array.max_running_jobs),
        end_time: info.and_then(|info| info.end_time),
        error_code: match info.and_then(|info| info.errors.first()) {
            _ if is_cancelled(job) => ErrorCode::JobTerminated.into(),
            error => error.map(|error| error.code.clone()).unwrap_or_default(),
        },
        ended_by: job.ended_by.clone(),
        held_by_operator: job.held_by_operator,
        restart_count: earlier.last().map_or(0, |attempt| attempt.number),
        details: request
            .include_details
            .then(|| details(state, job, spec).into()),
        ..JobSummary::default()
    };
    if request.include_earlier_attempts {
        row.earlier_attempts = earlier[earlier.len().saturating_sub(MAX_EARLIER_ATTEMPTS)..]
            .iter()
            .map(summarise)
            .collect();
    }
    if let Some(slurm) = &spec.slurm_settings {
        (row.has_script, row.memory_mib) = (has_script(slurm), slurm.memory_mib);
        (row.partition, row.account, row.qos) = (
            slurm.partition.clone(),
            slurm.account.clone(),
            slurm.qos.clone(),
        );
        share_failure(state, job, &mut row);
    }
    row
}

/// As in Slurm, all components of a heterogeneous job show the failure that ended it.
fn share_failure(state: &State, job: &Job, row: &mut JobSummary) -> Option<()> {
    let error = job.execution_info.as_ref()?.errors.first();
    let error = error.filter(|error| has_ended(job) && error.code == ErrorCode::SetFailed)?;
    let name = &error.details.iter().find(|it| it.name == "job")?.value;
    let failed = state
        .jobs
        .lean(name)
        .filter(|it| it.sequence == job.sequence)?;
    let cause = attempt(state, failed.spec.as_ref()?, shown_attempt(&failed)?, false);
    let own = row
        .attempt
        .as_mut()
        .filter(|_| !cause.error_code.is_empty())?;
    (own.exit_code, own.exit_signal) = (cause.exit_code, cause.exit_signal);
    row.error_code = cause.error_code;
    Some(())
}

fn attempt(state: &State, spec: &JobSpec, attempt: &Attempt, with_steps: bool) -> AttemptSummary {
    let statuses = || attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    let requested = shapes::with_nodes(spec, attempt.nodes.len())
        .map_or(spec.resources_per_node, |shape| shape.resources_per_node)
        .map_or(0, |resources| resources.cpus)
        .max(1);
    let cpus = held_nodes(attempt).map(|part| {
        let whole = part
            .whole_node
            .then(|| state.nodes.get(&part.node))
            .flatten();
        whole.map_or(requested, |node| capacity::size(node).cpus)
    });
    let decisive = statuses().find(|status| status.exit_code == attempt.exit_code);
    let steps = statuses()
        .filter(|_| with_steps)
        .flat_map(|status| &status.steps);
    // Steps refer to nodes by their positions.
    let nodes = attempt
        .nodes
        .iter()
        .map(|part| is_held(attempt, part).then(|| part.node.clone()));
    AttemptSummary {
        start_time: attempt.start_time,
        end_time: attempt.end_time,
        nodes: nodes.map(Option::unwrap_or_default).collect(),
        gpus: count(held_nodes(attempt).map(|part| part.gpus.len()).sum()),
        cpus: cpus.fold(0, u32::saturating_add),
        exit_code: attempt.exit_code.or_else(|| statuses().next()?.exit_code),
        exit_signal: decisive
            .or_else(|| statuses().next())
            .map_or(0, |status| status.exit_signal),
        error_code: attempt
            .errors
            .first()
            .map(|error| error.code.clone())
            .unwrap_or_default(),
        out_of_memory: statuses().any(|status| status.oom_kills > 0),
        peak_memory_bytes: statuses()
            .map(|status| status.peak_memory_bytes)
            .max()
            .unwrap_or(0),
        steps: steps.cloned().collect(),
        task_totals: statuses()
            .filter_map(|status| status.task_totals.as_deref().copied())
            .reduce(add_totals),
        sampled_cpu_ms: sampled_cpu_ms(attempt),
    }
}

fn sampled_cpu_ms(attempt: &Attempt) -> u64 {
    let curves = attempt.usage.iter().flat_map(|usage| &usage.curve);
    let points = curves.flat_map(|curve| &curve.points);
    let seconds = points.map(|point| f64::from(point.cpus * point.sampled_seconds));
    (seconds.sum::<f64>() * 1e3) as u64
}

fn details(state: &State, job: &Job, spec: &JobSpec) -> JobSummaryDetails {
    let dependencies = spec
        .depends_on
        .iter()
        .filter(|_| !job.waiting_for.is_empty());
    let common = JobSummaryDetails {
        comment: spec.comment.clone(),
        begin_time: begin_time(job),
        gpus: allocated_gpus(state, job),
        node_selector: spec.node_selector.as_deref().cloned(),
        no_requeue: spec.constraints.as_ref().is_some_and(|it| it.no_requeue),
        singleton: job
            .waiting_for
            .iter()
            .any(|entry| entry.ends_with(SINGLETON_SUFFIX)),
        dependencies: dependencies
            .filter_map(|it| unmet(state, job, it))
            .take(MAX_DEPENDENCIES)
            .collect(),
        ..JobSummaryDetails::default()
    };
    match &spec.slurm_settings {
        Some(slurm) => JobSummaryDetails {
            command: slurm.command.clone(),
            directory: slurm.directory.clone(),
            output: slurm.output.clone(),
            error: slurm.error.clone(),
            input: slurm.input.clone(),
            submit_host: slurm.submit_host.clone(),
            task_count: slurm_tasks::task_count(slurm, spec.node_count as usize),
            cpus_per_task: slurm.cpus_per_task,
            ..common
        },
        None => JobSummaryDetails {
            command: spec
                .custom_toolkit_settings
                .as_ref()
                .map(|it| it.command_line.clone())
                .unwrap_or_default(),
            directory: spec.working_directory.clone(),
            task_count: spec.node_count,
            ..common
        },
    }
}

fn allocated_gpus(state: &State, job: &Job) -> Vec<AllocatedGpus> {
    let attempt = shown_attempt(job).filter(|_| !has_ended(job));
    let parts = attempt.into_iter().flat_map(|attempt| &attempt.nodes);
    let allocated = parts.map(|part| {
        let inventory = state
            .nodes
            .get(&part.node)
            .and_then(|node| node.inventory.as_ref());
        let first =
            inventory.and_then(|all| all.gpus.iter().find(|gpu| part.gpus.contains(&gpu.index)));
        AllocatedGpus {
            indexes: part.gpus.clone(),
            model: first.map(|gpu| gpu.model.clone()).unwrap_or_default(),
        }
    });
    allocated.collect()
}

/// The dependency by number, if the job is still waiting for it.
fn unmet(state: &State, job: &Job, dependency: &JobDependency) -> Option<NumberedDependency> {
    let name = &dependency.job.as_ref()?.id;
    let mut suffixes = job
        .waiting_for
        .iter()
        .filter_map(|entry| entry.strip_prefix(name.as_str()));
    suffixes.find(|suffix| {
        suffix.is_empty()
            || suffix.starts_with("-*")
            || suffix.starts_with(':') && *suffix != SINGLETON_SUFFIX
    })?;
    let first = match state.indexes.sets.jobs(name).next() {
        _ if !dependency.array => state.jobs.lean(name)?,
        Some(first) => state.jobs.lean(first)?,
        None => state.jobs.lean(&format!("{name}-0"))?,
    };
    Some(NumberedDependency {
        number: array_number(&first)
            .filter(|_| dependency.array)
            .unwrap_or(first.number),
        condition: dependency.condition,
    })
}
