//! Validates a change of existing jobs.

use prost::Message;
use trainyard_proto::v1::{
    JobAction, JobChange, JobConstraints, JobSpec, NodeSelector, RequestChange, SignalAudience,
};

use super::checks::Checker;
use super::job::job_changes;
use crate::limits::{MAX_NODES, MAX_PATH_BYTES};
use crate::text::signals;
use crate::violation::FieldViolation;

/// Each job gets a copy, which does not count against the stored bytes of its user.
const MAX_REQUEST_BYTES: usize = 4096;
const MAX_REASON_BYTES: usize = 200;

/// Returns all violations that do not depend on the affected jobs.
#[must_use]
pub fn job_change(change: &JobChange) -> Vec<FieldViolation> {
    use JobAction::{Hold, Requeue, Retry, Signal, Terminate, Unspecified, Update};
    let mut c = Checker::new();
    let action = change.action();
    let fields: [(&str, bool, &[JobAction]); 15] = [
        (
            "maxWallClockTime",
            change.max_wall_clock_time.is_some(),
            &[Update, Retry],
        ),
        ("maxRetryCount", change.max_retry_count.is_some(), &[Update]),
        ("stallTimeout", change.stall_timeout.is_some(), &[Update]),
        ("stopGraceTime", change.stop_grace_time.is_some(), &[Update]),
        (
            "schedulingPriority",
            change.scheduling_priority != 0,
            &[Update],
        ),
        ("cluster", !change.cluster.is_empty(), &[Update]),
        ("signal", !change.signal.is_empty(), &[Signal]),
        ("audience", change.audience != 0, &[Signal]),
        ("displayName", change.display_name.is_some(), &[Update]),
        ("comment", change.comment.is_some(), &[Update]),
        ("beginTime", change.begin_time.is_some(), &[Update]),
        (
            "maxRunningJobs",
            change.max_running_jobs.is_some(),
            &[Update],
        ),
        ("request", change.request.is_some(), &[Update]),
        ("hold", change.hold, &[Requeue, Retry]),
        (
            "reason",
            !change.reason.is_empty(),
            &[Hold, Requeue, Terminate],
        ),
    ];
    for (field, is_set, actions) in fields {
        if is_set && !actions.contains(&action) {
            c.wrong(field, "does not apply to this action; remove it");
        }
    }
    c.plain("cluster", &change.cluster, MAX_PATH_BYTES);
    c.plain("reason", &change.reason, MAX_REASON_BYTES);
    match action {
        Unspecified => c.wrong(
            "action",
            "required; write hold, release, update, retry, requeue, signal, terminate or delete",
        ),
        Update if !fields.iter().any(|(_, is_set, _)| *is_set) => {
            c.wrong(
                "action",
                "an update needs a new value; set a limit, the priority, the cluster, the display name or the comment",
            );
        }
        Signal if !signals::suits_slurm_jobs(&change.signal) => {
            c.wrong(
                "signal",
                format!("unknown value; write one of {}", signals::names()),
            );
        }
        Signal if SignalAudience::try_from(change.audience).is_err() => {
            c.wrong("audience", "unknown value; write steps, script or all");
        }
        _ => {}
    }
    if let Some(request) = &change.request {
        check_request(&mut c, request);
    }
    let mut found = c.finish();
    found.extend(job_changes(&JobSpec {
        scheduling_priority: change.scheduling_priority,
        constraints: changed_constraints(change, None),
        display_name: change.display_name().to_owned(),
        comment: change.comment().to_owned(),
        ..JobSpec::default()
    }));
    found
}

fn check_request(c: &mut Checker, request: &RequestChange) {
    if request.encoded_len() > MAX_REQUEST_BYTES {
        c.wrong(
            "request",
            "has too many dependencies or nodes for an update; submit the job again",
        );
        return;
    }
    if request
        .node_count
        .is_some_and(|count| !(1..=MAX_NODES).contains(&count))
    {
        c.wrong("nodeCount", format!("must be from 1 to {MAX_NODES}"));
    }
    let spec = requested(request);
    super::hardware::check(c, &spec);
    super::job::dependencies(c, &spec);
}

/// A spec that has only the dependencies and nodes that a change names.
#[must_use]
pub fn requested(request: &RequestChange) -> JobSpec {
    let request = request.clone();
    JobSpec {
        depends_on: request.dependencies.unwrap_or_default().depends_on,
        node_selector: Some(Box::new(NodeSelector {
            exclude_nodes: request.exclude_nodes.unwrap_or_default().names,
            nodes: request.nodes.unwrap_or_default().names,
            ..NodeSelector::default()
        })),
        ..JobSpec::default()
    }
}

/// The constraints of a job after a change. `None`: the change sets none of them.
#[must_use]
pub fn changed_constraints(
    change: &JobChange,
    before: Option<&JobConstraints>,
) -> Option<Box<JobConstraints>> {
    let sets_any = change.max_wall_clock_time.is_some()
        || change.max_retry_count.is_some()
        || change.begin_time.is_some()
        || change.stall_timeout.is_some()
        || change.stop_grace_time.is_some();
    let before = sets_any.then(|| before.cloned().unwrap_or_default())?;
    Some(Box::new(JobConstraints {
        max_wall_clock_time: change.max_wall_clock_time.or(before.max_wall_clock_time),
        max_retry_count: change.max_retry_count.unwrap_or(before.max_retry_count),
        stop_grace_time: change.stop_grace_time.or(before.stop_grace_time),
        stall_timeout: change.stall_timeout.or(before.stall_timeout),
        begin_time: change.begin_time.or(before.begin_time),
        ..before
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_action_takes_only_its_own_fields() {
        let wrong = |action: JobAction, signal: &str, seconds: Option<i64>| -> Vec<String> {
            let change = JobChange {
                action: action.into(),
                signal: signal.into(),
                max_wall_clock_time: seconds
                    .map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
                ..JobChange::default()
            };
            job_change(&change).into_iter().map(|it| it.field).collect()
        };
        assert!(wrong(JobAction::Signal, "SIGUSR1", None).is_empty());
        assert!(wrong(JobAction::Retry, "", Some(60)).is_empty());
        assert_eq!(wrong(JobAction::Signal, "SIGKILL", None), ["signal"]);
        assert_eq!(wrong(JobAction::Hold, "", Some(60)), ["maxWallClockTime"]);
        assert_eq!(wrong(JobAction::Update, "", None), ["action"]);
        assert_eq!(wrong(JobAction::Unspecified, "", None), ["action"]);
        assert_eq!(
            wrong(JobAction::Update, "", Some(-1)),
            ["constraints.maxWallClockTime"]
        );
    }
}
