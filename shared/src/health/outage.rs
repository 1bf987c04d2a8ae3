//! Outages and pauses: the times in which a job is not to blame for standing still.
//!
//! Condition `UserLookupFails` (warning): The [directory
//! service](docs/admin/outages.md#the-directory-service) does not answer the lookup of a job's
//! account. Fix: Run the `getent` command from the message on the host.

use trainyard_proto::v1::{NodeCondition, SitePause};

use super::{Finding, Severity};

/// The condition of a node whose directory service does not respond.
pub const USER_LOOKUP_FAILS: &str = "UserLookupFails";

/// The conditions by which an agent reports that a service outside its host does not respond.
const OUTAGES: [&str; 4] = [
    "VolumeFails",
    "JobVolumeFails",
    "StorageHangs",
    USER_LOOKUP_FAILS,
];

/// The first of these conditions that reports an outage of storage or of the directory service.
#[must_use]
pub fn among(conditions: &[NodeCondition]) -> Option<&NodeCondition> {
    let mut all = conditions.iter();
    all.find(|condition| OUTAGES.contains(&condition.name.as_str()))
}

/// Who paused the site and why, such as `by ann: new switches`.
#[must_use]
pub fn attribution(pause: &SitePause) -> String {
    let user = match pause.user.as_str() {
        "" => "an operator",
        user => user,
    };
    match pause.reason.as_str() {
        "" => format!("by {user}"),
        reason => format!("by {user}: {reason}"),
    }
}

/// Such as `the site is paused by ann: new switches`.
#[must_use]
pub fn describe(pause: &SitePause) -> String {
    format!("the site is paused {}", attribution(pause))
}

/// Adds a pause to the findings of [`super::of_site`], as the first warning: a forgotten pause
/// leaves the site idle.
pub fn add_pause(found: &mut Vec<Finding>, pause: Option<&SitePause>) {
    let Some(pause) = pause else {
        return;
    };
    let finding = Finding {
        severity: Severity::Warning,
        problem: describe(pause),
        remedy: "no job starts until an operator runs `trainyard resume`".to_owned(),
        resources: Vec::new(),
        since: pause.start_time,
    };
    let errors = found.partition_point(|other| other.severity < Severity::Warning);
    found.insert(errors, finding);
}
