//! A job in Batch AI's JSON format.

use serde_json::{Value as Json, json};
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::error_code::ErrorCode;

use super::{Object, Scope, default, mounts, object, pick, resource, whole_id, without_values};

/// The exit code of a job that was cancelled before it had one. Without an exit code,
/// `az batchai job wait` breaks and reports success.
const ENDED: i32 = 143;

pub(crate) fn job(job: &Job, scope: &Scope) -> Json {
    const KEYS: [&str; 6] = [
        "toolType",
        "creationTime",
        "provisioningState",
        "executionState",
        "executionStateTransitionTime",
        "jobOutputDirectoryPathSegment",
    ];
    let mut shown = object(job);
    let mut properties = match shown.remove("spec") {
        Some(Json::Object(spec)) => spec,
        _ => Object::new(),
    };
    properties.extend(pick(shown, &KEYS));
    let experiment = job.name.split('/').nth(3).unwrap_or_default();
    properties.insert("experimentName".to_owned(), experiment.into());
    default(&mut properties, "schedulingPriority", "normal");
    default(&mut properties, "mountVolumes", json!({}));
    default(&mut properties, "constraints", json!({}));
    if let Some(volumes) = properties.get_mut("mountVolumes") {
        mounts(volumes, scope, true);
    }
    if let Some(Json::Object(constraints)) = properties.get_mut("constraints") {
        default(constraints, "maxWallClockTime", "P7D");
    }
    if let Some(id) = properties.get_mut("cluster").and_then(|c| c.get_mut("id")) {
        whole_id(id, scope);
    }
    without_values(&mut properties);
    if let Some(container) = properties.get_mut("containerSettings")
        && let Some(Json::Object(credentials)) =
            container.pointer_mut("/imageSourceRegistry/credentials")
    {
        credentials.retain(|key, _| key == "username");
    }
    if let Some(info) = execution_info(job) {
        properties.insert("executionInfo".to_owned(), info);
    }
    Json::Object(resource(&job.name, scope, properties))
}

/// A job's times and result. Absent until the job starts, and complete once it has ended in any
/// way.
fn execution_info(job: &Job) -> Option<Json> {
    let state = job.execution_state();
    if matches!(state, ExecutionState::Unspecified | ExecutionState::Queued) {
        return None;
    }
    let info = job.execution_info.clone().unwrap_or_default();
    let mut shown = object(&info);
    if !has_ended(job) {
        shown.retain(|key, _| key == "startTime");
        return Some(Json::Object(shown));
    }
    let end = info.end_time.or(job.execution_state_transition_time);
    let end = end.map_or(Json::Null, |end| {
        trainyard_shared::text::time::format(&end).into()
    });
    default(&mut shown, "endTime", end.clone());
    // A job that never started gets its end time.
    default(&mut shown, "startTime", end);
    if state == ExecutionState::Succeeded {
        shown.remove("errors");
        default(&mut shown, "exitCode", 0);
    } else {
        let terminated = info
            .errors
            .iter()
            .any(|error| error.code == ErrorCode::JobTerminated);
        default(&mut shown, "exitCode", if terminated { ENDED } else { 1 });
        default(&mut shown, "errors", json!([]));
    }
    Some(Json::Object(shown))
}

#[cfg(test)]
mod tests {
    use super::super::tests::scope;
    use super::*;
    use prost_types::{Duration, Timestamp};
    use trainyard_proto::v1::{
        BatchAiError, EnvironmentVariableWithSecretValue, ExecutionInfo, JobConstraints, JobSpec,
        ResourceId,
    };

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 0 })
    }

    fn made(state: ExecutionState) -> Job {
        Job {
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            spec: Some(JobSpec {
                cluster: Some(ResourceId {
                    id: "workspaces/w/clusters/c".to_owned(),
                }),
                node_count: 1,
                secrets: vec![EnvironmentVariableWithSecretValue {
                    name: "S".to_owned(),
                    value: "never shown".to_owned(),
                    ..Default::default()
                }],
                ..JobSpec::default()
            }),
            execution_state: state.into(),
            execution_state_transition_time: at(60),
            tool_type: "custom".to_owned(),
            ..Job::default()
        }
    }

    #[test]
    fn a_job_that_waits() {
        let shown = job(&made(ExecutionState::Queued), &scope());
        assert_eq!(
            shown["type"],
            "Microsoft.BatchAI/workspaces/experiments/jobs"
        );
        let cluster =
            "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/w/clusters/c";
        assert_eq!(
            shown["properties"],
            json!({
                "cluster": {"id": cluster},
                "nodeCount": 1,
                "secrets": [{"name": "S"}],
                "toolType": "custom",
                "executionState": "queued",
                "executionStateTransitionTime": "1970-01-01T00:01:00Z",
                "experimentName": "e",
                "schedulingPriority": "normal",
                "mountVolumes": {"azureFileShares": [], "azureBlobFileSystems": [], "fileServers": [], "unmanagedFileSystems": []},
                "constraints": {"maxWallClockTime": "P7D"},
            })
        );
    }

    #[test]
    fn durations_are_those_of_iso_8601() {
        let mut made = made(ExecutionState::Queued);
        if let Some(spec) = &mut made.spec {
            let constraints = JobConstraints {
                max_wall_clock_time: Some(Duration {
                    seconds: 600,
                    nanos: 0,
                }),
                ..JobConstraints::default()
            };
            spec.constraints = Some(constraints.into());
        }
        let shown = job(&made, &scope());
        assert_eq!(
            shown["properties"]["constraints"]["maxWallClockTime"],
            "PT10M"
        );
    }

    #[test]
    fn a_job_that_has_ended_has_both_times_and_an_exit_code() {
        let info = |made: &Job| job(made, &scope())["properties"]["executionInfo"].clone();
        let mut ended = made(ExecutionState::Failed);
        ended.execution_info = Some(ExecutionInfo {
            end_time: at(60),
            errors: vec![BatchAiError {
                code: ErrorCode::JobTerminated.into(),
                message: "on request".to_owned(),
                details: Vec::new(),
            }],
            ..ExecutionInfo::default()
        });
        let minute = "1970-01-01T00:01:00Z";
        let errors = json!([{"code": "JobTerminated", "message": "on request"}]);
        assert_eq!(
            info(&ended),
            json!({"startTime": minute, "endTime": minute, "exitCode": 143, "errors": errors})
        );
        let mut ended = made(ExecutionState::Succeeded);
        ended.execution_info = Some(ExecutionInfo {
            start_time: at(0),
            end_time: at(60),
            exit_code: Some(0),
            ..ExecutionInfo::default()
        });
        // `errors` is absent: programs test for None.
        let epoch = "1970-01-01T00:00:00Z";
        assert_eq!(
            info(&ended),
            json!({"startTime": epoch, "endTime": minute, "exitCode": 0})
        );
        let mut runs = made(ExecutionState::Running);
        runs.execution_info = Some(ExecutionInfo {
            start_time: at(0),
            ..ExecutionInfo::default()
        });
        assert_eq!(info(&runs), json!({"startTime": epoch}));
    }
}
