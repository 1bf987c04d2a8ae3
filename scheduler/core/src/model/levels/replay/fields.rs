//! The features that a command needs because it sets fields that are newer than its kind.

use prost_types::FieldMask;
use trainyard_proto::v1::{AttemptNodeStatus, Cluster, ObservedAttempt};
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{ApplyPlan, ReleaseCause};

use super::{credentials, inventory, new_jobs, requests, slurm, stalls, steps, storage, usage};
use crate::model::levels::features::Feature;
use crate::model::levels::paths::{
    IDLE_POLICY_PATHS, JOB_LIMIT_PATHS, POLICY, SHARING, STALL_PATHS,
};
use crate::model::levels::user_limits::USER_LIMIT_PATHS;

pub(crate) type Rule = (Feature, fn(&Kind) -> bool);

/// Each feature with the test of whether a command uses it, in any order.
pub(crate) const RULES: &[Rule] = &[
    (Feature::JOB_FIELDS, |kind| match kind {
        Kind::CreateCluster(create) => {
            !create.secrets.is_empty()
                || create.cluster.iter().any(|new| new.interconnect.is_some())
        }
        Kind::CreateJob(create) => !create.secrets.is_empty(),
        Kind::CreateJobArray(create) => !create.secrets.is_empty(),
        Kind::ApplyPlan(plan) => !plan.replacements.is_empty(),
        _ => false,
    }),
    (Feature::SCHEDULING_POLICY, |kind| match kind {
        Kind::CreateCluster(create) => create
            .cluster
            .iter()
            .any(|new| new.scheduling_policy.is_some()),
        Kind::UpdateCluster(update) => names_any(&update.update_mask, &[POLICY]),
        _ => false,
    }),
    (Feature::PREEMPTION, |kind| match kind {
        Kind::ApplyPlan(plan) => !plan.preemptions.is_empty(),
        _ => false,
    }),
    (Feature::POOLED_GANGS, |kind| match kind {
        Kind::ApplyPlan(plan) => releases_for(plan, ReleaseCause::Pooled),
        _ => false,
    }),
    (Feature::SHARED_POOL, |kind| match kind {
        Kind::CreateWorkspace(create) => create
            .workspace
            .iter()
            .any(|new| new.weight.is_some() || new.guaranteed_nodes > 0),
        Kind::UpdateWorkspace(update) => names_any(&update.update_mask, &SHARING),
        Kind::ApplyPlan(plan) => releases_for(plan, ReleaseCause::Reclaimed),
        _ => false,
    }),
    (Feature::NODE_DELETION, |kind| match kind {
        Kind::ReportAttempts(report) => report.dismissed,
        _ => false,
    }),
    (Feature::ANNOTATIONS, |kind| match kind {
        Kind::CreateFileServer(create) => create
            .file_server
            .iter()
            .any(|new| !new.annotations.is_empty()),
        Kind::CreateCluster(create) => create.cluster.iter().any(|new| !new.annotations.is_empty()),
        _ => false,
    }),
    (Feature::MAX_SET_BACK, |kind| match kind {
        Kind::CreateCluster(create) => create.cluster.iter().any(has_set_back),
        Kind::UpdateCluster(update) => update.cluster.iter().any(has_set_back),
        _ => false,
    }),
    (Feature::HARDWARE_CHOICE, |kind| match kind {
        Kind::RegisterNode(register) => register.hello.iter().any(inventory::has_labels),
        Kind::UpdateJob(update) => update
            .job
            .iter()
            .flat_map(|job| &job.spec)
            .any(new_jobs::chooses_hardware),
        _ => false,
    }),
    (Feature::SHUTDOWN, |kind| match kind {
        Kind::ReportAttempts(report) => report.shut_down,
        _ => false,
    }),
    (Feature::LIMITS, |kind| match kind {
        Kind::UpdateQuota(update) => names_any(&update.update_mask, &USER_LIMIT_PATHS),
        Kind::UpdateCluster(update) => names_any(&update.update_mask, &JOB_LIMIT_PATHS),
        Kind::CreateCluster(create) => create.cluster.iter().any(|new| new.job_limits.is_some()),
        _ => false,
    }),
    (Feature::QUARANTINE, |kind| match kind {
        Kind::ApplyPlan(plan) => !plan.verdicts.is_empty(),
        _ => false,
    }),
    (Feature::QUEUE_RESERVATIONS, |kind| match kind {
        Kind::ApplyPlan(plan) => {
            !plan.queue_reservations.is_empty()
                || plan.preemptions.iter().any(|stop| stop.for_guarantee)
        }
        _ => false,
    }),
    (Feature::NAN_AND_OOM_KILLS, |kind| match kind {
        Kind::ReportAttempts(report) => statuses(&report.attempts).any(|status| {
            status.oom_kills > 0 || status.metrics.iter().any(|metric| metric.last_is_nan)
        }),
        _ => false,
    }),
    (Feature::NOTIFICATIONS, new_jobs::asks_for_notifications),
    (Feature::GROUPS, |kind| match kind {
        Kind::CreateUser(create) => create.user.iter().any(|user| user.unix_uid > 0),
        Kind::UpdateUser(update) => names_any(&update.update_mask, &["unix_uid"]),
        _ => false,
    }),
    (Feature::STALLS, |kind| match kind {
        Kind::UpdateCluster(update) => names_any(&update.update_mask, &STALL_PATHS),
        _ => false,
    }),
    (Feature::STALLS, stalls::has_settings),
    (Feature::SLURM, slurm::has_settings),
    (Feature::IDLE_GPUS, concerns_idle_gpus),
    (Feature::NODE_HARDWARE, |kind| match kind {
        Kind::RegisterNode(register) => register.hello.iter().any(inventory::has_level_13_fields),
        _ => false,
    }),
    (Feature::GOODPUT, |kind| match kind {
        Kind::ReportAttempts(report) => {
            statuses(&report.attempts).any(|status| status.usage.is_some())
        }
        _ => false,
    }),
    (Feature::CREDENTIALS, credentials::has_fields),
    (Feature::ARRAY_NUMBERS, requests::has_array_number),
    (Feature::ARCHITECTURES, inventory::has_architecture),
    (Feature::FAILURE_LIMITS, requests::has_failure_limit),
    (Feature::JOB_SHAPES, requests::has_shapes),
    (Feature::WAITING_JOBS, requests::changes_waiting),
    (Feature::RESOURCE_ALIASES, requests::has_aliases),
    (Feature::PROVEN_HANGS, stalls::has_evidence_or_signal),
    (Feature::SUBTASKS, |kind| {
        usage::reports(kind, |status| status.standby || status.subtasks.is_some())
    }),
    (Feature::JOB_ACCOUNTS, |kind| {
        usage::reports(kind, |status| !status.account.is_empty())
    }),
    (Feature::REMOTE_STORAGE, storage::binds_remote),
    (Feature::STEP_USAGE, steps::has_usage),
    (Feature::STEP_TIMEOUTS, |kind| {
        usage::reports(kind, |status| {
            status.steps.iter().any(|step| step.timed_out)
        })
    }),
    (Feature::MPI_DEFAULT, |kind| match kind {
        Kind::UpdateSlurmConfig(config) => !config.default_mpi.is_empty(),
        _ => false,
    }),
    (Feature::PARTLY_IDLE_GPUS, |kind| {
        usage::reports(kind, usage::is_partly_idle)
    }),
    (Feature::UNKNOWN_GOODPUT, |kind| {
        usage::reports(kind, usage::may_have_saved)
    }),
    (Feature::SLURM_RETRIES, slurm::retries_on_hold),
    (Feature::SUBMISSION_LIMITS, requests::limits_submissions),
    (Feature::WITNESSES, |kind| match kind {
        Kind::SetSiteSettings(set) => set.settings.is_some_and(|site| site.lease_witnesses),
        _ => false,
    }),
    (Feature::PREPARATION_TIMES, |kind| {
        let attempts = match kind {
            Kind::ReportAttempts(report) => Some(&report.attempts),
            Kind::RegisterNode(register) => register
                .hello
                .as_ref()
                .and_then(|hello| Some(&hello.observed.as_ref()?.attempts)),
            _ => None,
        };
        attempts.is_some_and(|all| statuses(all).any(|status| status.preparation_seconds > 0))
    }),
];

fn statuses(attempts: &[ObservedAttempt]) -> impl Iterator<Item = &AttemptNodeStatus> {
    attempts.iter().flat_map(|attempt| &attempt.status)
}

fn releases_for(plan: &ApplyPlan, cause: ReleaseCause) -> bool {
    plan.releases.iter().any(|release| release.cause() == cause)
}

fn names_any(mask: &Option<FieldMask>, paths: &[&str]) -> bool {
    let mut named = mask.iter().flat_map(|mask| &mask.paths);
    named.any(|path| paths.contains(&path.as_str()))
}

fn concerns_idle_gpus(kind: &Kind) -> bool {
    match kind {
        Kind::CreateCluster(it) => it.cluster.iter().any(|it| it.idle_gpu_policy.is_some()),
        Kind::UpdateCluster(it) => names_any(&it.update_mask, &IDLE_POLICY_PATHS),
        Kind::ApplyPlan(plan) => !plan.idle_stops.is_empty(),
        Kind::ReportAttempts(report) => {
            let mut statuses = report.attempts.iter().flat_map(|it| &it.status);
            statuses.any(|it| it.gpus_idle_seconds > 0)
        }
        _ => false,
    }
}

fn has_set_back(cluster: &Cluster) -> bool {
    let policy = cluster.scheduling_policy;
    policy.is_some_and(|policy| policy.max_set_back.is_some())
}
