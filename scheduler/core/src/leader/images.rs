//! Makes all nodes, attempts and array members of a job run one version of its image.
//!
//! Only nodes can ask a registry, because they have the runtime's mirrors, certificates and logins.
//! Each node therefore reports a version that it can run, and the order becomes final when all have
//! reported. Nothing is stored but these reports.

use trainyard_proto::v1::{AttemptNode, AttemptNodePhase, ImageOrder, ImageVersion, Job};
use trainyard_shared::job::image::qualified;
use trainyard_shared::job::image_version::{is_same, of_attempt, of_job, of_node};

use crate::model::attempt::{is_vacant, phase_of};
use crate::state::State;

/// How many members of an array are searched for a version on each side of a job, besides the
/// first. Members start in order, so one of them nearly always has it.
const MEMBERS_SEARCHED: usize = 32;

/// The order for one node of the job's last attempt.
pub(super) fn order(
    state: &State,
    job: &Job,
    mine: &AttemptNode,
    image: &str,
) -> Option<ImageOrder> {
    if image.is_empty() {
        return None;
    }
    let attempt = job.attempts.last()?;
    let mut original = attempt.nodes.iter().filter(|part| part.epoch == 0);
    if original.all(has_answered) {
        let version = of_attempt(attempt);
        let compared = version.filter(|_| phase_of(mine) == AttemptNodePhase::Preparing);
        return Some(ImageOrder {
            other_version: compared.and_then(|own| {
                in_array(state, job, |it| it.name == own.name && !is_same(it, own))
            }),
            version: version.cloned(),
            is_final: true,
        });
    }
    let earlier = (!has_answered(mine)).then(|| earlier(state, job, &qualified(image)));
    Some(ImageOrder {
        version: earlier.flatten().map(|version| ImageVersion {
            is_current: false,
            ..version
        }),
        ..ImageOrder::default()
    })
}

/// A node with an image file has no version to report.
fn has_answered(part: &AttemptNode) -> bool {
    use AttemptNodePhase::{Preparing, Unspecified};
    is_vacant(part) || of_node(part).is_some() || !matches!(phase_of(part), Unspecified | Preparing)
}

/// The version of an earlier attempt, or else of another member of the job's array. A binding or a
/// sweep's parameter may have given those another image.
fn earlier(state: &State, job: &Job, name: &str) -> Option<ImageVersion> {
    let attempts = job.attempts.iter().rev().skip(1);
    if let Some(own) = attempts.filter_map(of_attempt).find(|it| it.name == name) {
        return Some(own.clone());
    }
    in_array(state, job, |it| it.name == name)
}

/// Searches the versions of the other members of the job's array.
fn in_array(
    state: &State,
    job: &Job,
    is_wanted: impl Fn(&ImageVersion) -> bool,
) -> Option<ImageVersion> {
    let array = job.array.as_ref()?;
    let first = job.number.checked_sub(array.index)?;
    let preceding = (first..job.number).rev().take(MEMBERS_SEARCHED);
    let following = (job.number..=u32::MAX).skip(1).take(MEMBERS_SEARCHED);
    let numbers = preceding.chain([first]).chain(following);
    let numbers = numbers.filter(|it| *it != job.number);
    let names = numbers.filter_map(|number| state.job_name_by_number(number));
    names
        .filter_map(|name| state.jobs.lean(name))
        .filter(|other| other.array.iter().any(|it| it.uid == array.uid))
        .find_map(|other| of_job(&other).filter(|it| is_wanted(it)).cloned())
}
