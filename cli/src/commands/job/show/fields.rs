//! The text of single fields of a job, for its details and for lists.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    DependencyCondition, ExecutionState, ImageVersion, Job, JobCredential, JobSpec,
};
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::job::image_version;
use trainyard_shared::job::set;
use trainyard_shared::limits::UNLIMITED_TIME_S;
use trainyard_shared::text::escape;

use crate::output::text::{ids, last_segment, short_name};

/// The cluster in which the job runs or ran, or all that it waits in, as people write them.
pub(in crate::commands::job) fn cluster(job: &Job) -> String {
    let is_placed = job.execution_state() != ExecutionState::Queued && !job.attempts.is_empty();
    let named = job.spec.iter().flat_map(|spec| {
        if is_placed {
            spec.cluster.as_slice()
        } else {
            clusters(spec)
        }
    });
    let names: Vec<String> = named.map(|it| cluster_text(job, &it.id)).collect();
    names.join(",")
}

pub(super) fn cluster_text(job: &Job, id: &str) -> String {
    let workspace = job.name.split('/').nth(1);
    // A cluster of another workspace keeps its workspace.
    short_name(id, id.split('/').nth(1) != workspace)
}

pub(in crate::commands::job) fn nodes(job: &Job) -> u32 {
    job.spec.as_ref().map_or(0, |spec| spec.node_count)
}

pub(super) fn requested_gpus(spec: &JobSpec) -> String {
    let part = spec.resources_per_node.unwrap_or_default();
    let text = match part.gpus {
        None => "all of each node".to_owned(),
        Some(0) => "none".to_owned(),
        Some(count) => format!("{count} on each node"),
    };
    match part.charged_gpus {
        0 => text,
        count => format!("{text}; its CPUs or memory count as {count}"),
    }
}

/// The exit code, once there is one.
pub(in crate::commands::job) fn exit_code(job: &Job) -> String {
    let code = job.execution_info.as_ref().and_then(|info| info.exit_code);
    code.map_or_else(String::new, |code| code.to_string())
}

/// Empty for the default.
pub(super) fn credential(job: &Job) -> &'static str {
    match job.spec.as_ref().map(|spec| spec.credential()) {
        Some(JobCredential::Reader) => "reader",
        Some(JobCredential::None) => "none",
        _ => "",
    }
}

/// `prep, clean (any result)`.
pub(super) fn depends_on(job: &Job) -> String {
    let dependencies = job.spec.iter().flat_map(|spec| &spec.depends_on);
    let texts: Vec<String> = dependencies
        .map(|dependency| {
            let id = dependency.job.as_ref().map_or("", |job| job.id.as_str());
            let id = if id.contains('/') {
                ids(id)
            } else {
                id.to_owned()
            };
            match dependency.condition() {
                DependencyCondition::End => format!("{id} (any result)"),
                DependencyCondition::Failure => format!("{id} (failure)"),
                DependencyCondition::Start => format!("{id} (start)"),
                DependencyCondition::Success | DependencyCondition::Unspecified => id,
            }
        })
        .collect();
    texts.join(", ")
}

pub(super) fn place_in_set(job: &Job) -> String {
    let Some((name, member)) = set::name(job).zip(set::member(job)) else {
        return String::new();
    };
    let roles = [
        (member.service, ", as a service"),
        (member.restart_alone, ", restarts alone"),
        (member.ready_within.is_some(), ", starts first"),
    ];
    let roles = roles.into_iter().filter(|(has, _)| *has);
    last_segment(name).to_owned() + &roles.map(|(_, role)| role).collect::<String>()
}

pub(super) fn array(job: &Job) -> String {
    job.array
        .as_ref()
        .filter(|array| array.set.is_empty())
        .map_or_else(String::new, |array| {
            let limit = match (array.max_failed_jobs, array.cancel_running_jobs) {
                (0, _) => String::new(),
                (limit, false) => format!(", failure limit {limit}"),
                (limit, true) => format!(", failure limit {limit} (also cancels running jobs)"),
            };
            format!(
                "index {} of {} in {}{limit}",
                array.index, array.size, array.uid
            )
        })
}

pub(super) fn time_limit(job: &Job) -> String {
    let constraints = job.spec.as_ref().and_then(|spec| spec.constraints.as_ref());
    let limit = constraints.and_then(|it| it.max_wall_clock_time.as_ref());
    match limit {
        Some(limit) if limit.seconds >= UNLIMITED_TIME_S => "unlimited".to_owned(),
        Some(limit) => trainyard_shared::text::duration::exact(limit),
        None => String::new(),
    }
}

pub(super) fn retries(job: &Job) -> String {
    let allowed = job
        .spec
        .as_ref()
        .and_then(|spec| spec.constraints.as_ref())
        .map_or(0, |constraints| constraints.max_retry_count);
    if allowed == 0 && job.retry_count == 0 {
        String::new()
    } else {
        format!("{} of {allowed}", job.retry_count)
    }
}

/// Nodes that could not run it.
pub(super) fn avoids(job: &Job) -> String {
    let nodes = job.avoided_nodes.iter();
    let names: BTreeSet<&str> = nodes.map(|avoided| last_segment(&avoided.node)).collect();
    names.into_iter().collect::<Vec<_>>().join(", ")
}

/// With a digest, `--image` takes this text to run the same version again.
pub(super) fn image(version: &ImageVersion) -> String {
    let name = version.name.split('@').next().unwrap_or_default();
    let text = if version.digest.is_empty() {
        format!("{name} ({})", image_version::label(version))
    } else {
        format!("{name}@{}", version.digest)
    };
    escape::line(&text).to_string()
}
