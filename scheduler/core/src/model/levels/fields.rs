//! The features above the floor that a command needs, because of its kind or a field that it sets.

use prost_types::Duration;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::accessors::has_entrypoint;
use trainyard_shared::job::trial;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{CreateCluster, UpdateCluster};

use super::features::Feature;

type Rule = (Feature, fn(&Kind) -> bool);

/// Each feature with the test of whether a command uses it, in any order.
const RULES: &[Rule] = &[
    (Feature::AGENT_LEVELS, |kind| match kind {
        Kind::RegisterNode(register) => {
            let mut agent = register.hello.iter().flat_map(|hello| &hello.inventory);
            agent.any(|agent| agent.feature_level > 0)
        }
        _ => false,
    }),
    (Feature::SUCCESSORS, |kind| match kind {
        Kind::CreateJobArray(array) if array.job.iter().any(|job| job.continuation.is_some()) => {
            true
        }
        _ => specs(kind).any(overwrites),
    }),
    (Feature::READY_SERVICES, |kind| match kind {
        Kind::CreateJobSet(set) => {
            let specs = set.jobs.iter().flat_map(|job| &job.spec);
            (specs.flat_map(|spec| &spec.set_member)).any(|member| member.ready_within.is_some())
        }
        _ => false,
    }),
    (Feature::STRICT_BUCKETS, |kind| {
        specs(kind)
            .flat_map(|spec| &spec.mounts)
            .any(|mount| mount.refresh_seconds.is_some())
    }),
    (Feature::SHORT_JOBS, |kind| match kind {
        Kind::CreateCluster(CreateCluster { cluster, .. })
        | Kind::UpdateCluster(UpdateCluster { cluster, .. }) => {
            let mut policy = cluster.iter().flat_map(|it| it.scheduling_policy);
            policy.any(|policy| policy.short_job_time.is_some())
        }
        Kind::ApplyPlan(plan) => {
            let mut reserved = (plan.queue_reservations.iter()).flat_map(|it| &it.reservations);
            !plan.trial_ends.is_empty()
                || reserved.any(|it| it.was_overtaken)
                || (plan.starts.iter()).any(|start| start.out_of_turn || start.trial_seconds > 0)
        }
        Kind::UpdateJob(update) => {
            let mut changed = update.job.iter().flat_map(|job| &job.spec);
            changed.any(trial::is_requested)
        }
        _ => specs(kind).any(trial::is_requested),
    }),
    (Feature::CHANGE_REASONS, |kind| match kind {
        Kind::ChangeJobs(jobs) => jobs.change.iter().any(|it| !it.reason.is_empty()),
        _ => false,
    }),
    (Feature::REGISTRY_LOGINS, |kind| match kind {
        Kind::UpdateJob(update) => {
            (update.job.iter().flat_map(|job| &job.spec)).any(has_entrypoint)
        }
        _ => specs(kind).any(has_entrypoint),
    }),
    (Feature::ENDED_SESSIONS, |kind| {
        matches!(kind, Kind::EndSession(_))
    }),
    (Feature::WATCHED_CLUSTERS, |kind| match kind {
        Kind::CreateCluster(CreateCluster { cluster, .. })
        | Kind::UpdateCluster(UpdateCluster { cluster, .. }) => cluster.iter().any(|it| {
            let stall = it.job_limits.and_then(|limits| limits.stall_timeout);
            let idle = it.idle_gpu_policy.as_ref().and_then(|idle| idle.warning);
            [stall, idle].contains(&Some(Duration::default()))
        }),
        _ => false,
    }),
];

/// The jobs that a command creates.
fn specs(kind: &Kind) -> impl Iterator<Item = &JobSpec> {
    let (job, set) = match kind {
        Kind::CreateJob(create) => (create.job.as_ref(), &[][..]),
        Kind::CreateJobArray(array) => (array.job.as_ref(), &[][..]),
        Kind::CreateJobSet(set) => (None, &*set.jobs),
        _ => (None, &[][..]),
    };
    let of_set = set.iter().flat_map(|job| &job.spec);
    job.into_iter().flat_map(|job| &job.spec).chain(of_set)
}

fn overwrites(spec: &JobSpec) -> bool {
    spec.context
        .iter()
        .any(|context| !context.overwrite.is_empty())
}

pub(super) fn features_of(kind: &Kind) -> impl Iterator<Item = Feature> {
    let used = RULES.iter().filter(move |(_, is_used)| is_used(kind));
    used.map(|(feature, _)| *feature)
}
