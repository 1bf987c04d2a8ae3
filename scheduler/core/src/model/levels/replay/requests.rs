//! Finds array numbers, failure limits, shapes, begin times and resource aliases in the commands
//! that existed before them.

use trainyard_proto::v1::JobSpec;
use trainyard_store::v1::command::Kind;

use crate::model::levels::user_limits::SUBMISSION_LIMIT_PATHS;

fn spec_of(kind: &Kind) -> Option<&JobSpec> {
    let job = match kind {
        Kind::CreateJob(create) => &create.job,
        Kind::CreateJobArray(create) => &create.job,
        Kind::UpdateJob(update) => &update.job,
        _ => return None,
    };
    job.as_ref()?.spec.as_ref()
}

pub(super) fn has_array_number(kind: &Kind) -> bool {
    match kind {
        Kind::CreateJobArray(create) => create.own_number,
        Kind::RegisterNode(register) => {
            let mut agent = register.hello.iter().flat_map(|hello| &hello.inventory);
            agent.any(|agent| agent.reads_array_numbers)
        }
        _ => false,
    }
}

pub(super) fn has_failure_limit(kind: &Kind) -> bool {
    let Kind::CreateJobArray(create) = kind else {
        return false;
    };
    create
        .sweep
        .iter()
        .any(|sweep| sweep.max_failed_jobs > 0 || sweep.cancel_running_jobs)
}

pub(super) fn has_shapes(kind: &Kind) -> bool {
    spec_of(kind).is_some_and(|spec| {
        let resources = spec.resources_per_node.unwrap_or_default();
        !spec.shapes.is_empty() || resources.memory_mib > 0 || resources.all_memory
    })
}

pub(super) fn changes_waiting(kind: &Kind) -> bool {
    match kind {
        Kind::ApplyPlan(plan) => !plan.due_jobs.is_empty(),
        Kind::ChangeJobs(command) => command.change.iter().any(|change| {
            change.begin_time.is_some()
                || change.max_running_jobs.is_some()
                || change.request.is_some()
        }),
        _ => spec_of(kind)
            .and_then(|spec| spec.constraints.as_ref()?.begin_time)
            .is_some(),
    }
}

pub(super) fn has_aliases(kind: &Kind) -> bool {
    let Kind::UpdateSlurmConfig(config) = kind else {
        return false;
    };
    !(config.reservations.is_empty() && config.licenses.is_empty() && config.gres.is_empty())
}

/// Whether the command sets a limit on a user's queued jobs or stored bytes.
pub(super) fn limits_submissions(kind: &Kind) -> bool {
    match kind {
        Kind::UpdateQuota(update) => {
            let mut paths = update.update_mask.iter().flat_map(|mask| &mask.paths);
            paths.any(|path| SUBMISSION_LIMIT_PATHS.contains(&path.as_str()))
        }
        Kind::SetSiteSettings(set) => set
            .settings
            .is_some_and(|site| site.user_queued_jobs > 0 || site.user_stored_mib > 0),
        _ => false,
    }
}
