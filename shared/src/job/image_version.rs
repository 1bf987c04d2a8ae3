//! Which version of its image a job runs, from what the job's nodes have reported.

use trainyard_proto::v1::{Attempt, AttemptNode, ImageVersion, Job};

use crate::names::last_segment;

/// How many images of steps a node reports.
pub const STEP_IMAGES_MAX: usize = 32;

/// Whether two versions have the same contents.
#[must_use]
pub fn is_same(one: &ImageVersion, other: &ImageVersion) -> bool {
    one.id == other.id || !one.digest.is_empty() && one.digest == other.digest
}

/// The digest, or the ID of an image that comes from no registry.
#[must_use]
pub fn label(version: &ImageVersion) -> String {
    if version.digest.is_empty() {
        format!("the local image {}", version.id)
    } else {
        version.digest.clone()
    }
}

/// The version that a node has reported.
#[must_use]
pub fn of_node(part: &AttemptNode) -> Option<&ImageVersion> {
    part.status.as_ref()?.image.as_deref()
}

/// The version that all nodes of an attempt should run: the one that a registry has just named,
/// or else one about which its node has no doubt. The choice does not change when other nodes adopt
/// it.
///
/// `None` until the first node has reported, because other nodes offer their copies without asking
/// the registry.
#[must_use]
pub fn of_attempt(attempt: &Attempt) -> Option<&ImageVersion> {
    of_node(attempt.nodes.first()?)?;
    let reported = attempt.nodes.iter().filter_map(of_node);
    reported.min_by_key(|version| (!version.is_current, !version.warning.is_empty()))
}

/// The version of the latest attempt that has one.
#[must_use]
pub fn of_job(job: &Job) -> Option<&ImageVersion> {
    job.attempts.iter().rev().find_map(of_attempt)
}

/// One version of each image that the job's steps have run: that of the latest attempt, and within
/// it the latest answer of a registry.
#[must_use]
pub fn of_steps(job: &Job) -> Vec<&ImageVersion> {
    let mut found: Vec<&ImageVersion> = Vec::new();
    for attempt in job.attempts.iter().rev() {
        let statuses = attempt.nodes.iter().flat_map(|part| &part.status);
        let mut reported = Vec::from_iter(statuses.flat_map(|status| &status.step_images));
        // A node that had to resolve the tag again has a warning.
        reported.sort_by_key(|it| (!it.is_current, it.is_current == it.warning.is_empty()));
        for version in reported {
            if found.len() < STEP_IMAGES_MAX && found.iter().all(|it| it.name != version.name) {
                found.push(version);
            }
        }
    }
    found
}

/// The distinct warnings of the latest attempt's nodes, each with the first node that gave it.
#[must_use]
pub fn warnings(job: &Job) -> Vec<String> {
    let mut found: Vec<(&str, &str)> = Vec::new();
    for part in job.attempts.last().iter().flat_map(|last| &last.nodes) {
        let of_steps = part.status.iter().flat_map(|status| &status.step_images);
        for ImageVersion { warning, .. } in of_node(part).into_iter().chain(of_steps) {
            if !warning.is_empty() && found.iter().all(|(_, known)| known != warning) {
                found.push((last_segment(&part.node), warning));
            }
        }
    }
    let lines = found.into_iter();
    lines
        .map(|(node, text)| format!("{node}: {text}"))
        .collect()
}
