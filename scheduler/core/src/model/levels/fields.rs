//! The features above the floor that a command needs, because of its kind or a field that it sets.

use trainyard_proto::v1::JobSpec;
use trainyard_store::v1::command::Kind;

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
        Kind::CreateJob(create) => create.job.iter().flat_map(|job| &job.spec).any(overwrites),
        Kind::CreateJobArray(array) => (array.job.iter())
            .any(|job| job.continuation.is_some() || job.spec.iter().any(overwrites)),
        Kind::CreateJobSet(set) => set.jobs.iter().flat_map(|job| &job.spec).any(overwrites),
        _ => false,
    }),
    (Feature::READY_SERVICES, |kind| match kind {
        Kind::CreateJobSet(set) => {
            let specs = set.jobs.iter().flat_map(|job| &job.spec);
            (specs.flat_map(|spec| &spec.set_member)).any(|member| member.ready_within.is_some())
        }
        _ => false,
    }),
];

fn overwrites(spec: &JobSpec) -> bool {
    spec.context
        .iter()
        .any(|context| !context.overwrite.is_empty())
}

pub(super) fn features_of(kind: &Kind) -> impl Iterator<Item = Feature> {
    let used = RULES.iter().filter(move |(_, is_used)| is_used(kind));
    used.map(|(feature, _)| *feature)
}
