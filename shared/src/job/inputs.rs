//! The output directories that a job gets from its dependencies.

use trainyard_proto::v1::JobInput;

use super::array_uids::member_uid;

/// The output directory of one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// Its name in `$TRAINYARD_INPUTS`.
    pub name: String,
    /// UUID of the job.
    pub uid: String,
    /// The directory between the path prefix and `outputs`.
    pub path_segment: String,
}

/// The output of the input's job, or of each job of its array.
pub fn outputs(input: &JobInput) -> impl Iterator<Item = Output> {
    let single = (input.array_size == 0).then(|| Output {
        name: input.name.clone(),
        uid: input.uid.clone(),
        path_segment: input.path_segment.clone(),
    });
    let members = (0..input.array_size).map(|index| {
        let uid = member_uid(&input.uid, index);
        Output {
            name: format!("{}-{index}", input.name),
            path_segment: format!("{}-{index}/{uid}", input.job),
            uid,
        }
    });
    single.into_iter().chain(members)
}
