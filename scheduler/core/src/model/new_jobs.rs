//! The jobs that a command creates.

use trainyard_proto::v1::JobSpec;
use trainyard_store::v1::command::Kind;

/// The specification of a new job, of the template of an array, or of each entry of a set.
pub(crate) fn specs(kind: &Kind) -> impl Iterator<Item = &JobSpec> {
    let (job, entries) = match kind {
        Kind::CreateJob(create) => (create.job.as_ref(), &[][..]),
        Kind::CreateJobArray(create) => (create.job.as_ref(), &[][..]),
        Kind::CreateJobSet(set) => (None, &set.jobs[..]),
        _ => (None, &[][..]),
    };
    let of_set = entries.iter().map_while(|entry| entry.spec.as_ref());
    job.into_iter().flat_map(|job| &job.spec).chain(of_set)
}
