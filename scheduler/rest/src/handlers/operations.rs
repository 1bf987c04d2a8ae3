//! Long-running operations: a slow request is answered with 202 and a URL that reports whether it
//! has finished.
//!
//! The URL contains the resource's name and UUID, so any scheduler can answer it by reading the
//! resource, and no table of operations is kept.

use axum::http::header::{CONTENT_TYPE, LOCATION, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost_types::Timestamp;
use serde_json::{Value as Json, json};
use tonic::Code;
use trainyard_proto::v1::ProvisioningState;
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::text::time;

use crate::error::ApiError;
use crate::grpc::kinds::{Clusters, Experiments, FileServers, Jobs, Kind, Metadata, Workspaces};
use crate::grpc::retry::with_retries;
use crate::request::{API_VERSION, ApiRequest};
use crate::wire::{self, Scope};

/// The state that completes an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The resource is gone.
    Gone,
    /// The job has ended.
    Ended,
    /// The file server can be mounted.
    Ready,
}

/// An operation that has not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pending {
    goal: Goal,
    /// Name of the resource in Trainyard.
    name: String,
    uid: String,
    /// Resource group of its workspace.
    group: String,
    /// Seconds since 1970 at which it started.
    since: i64,
}

enum Progress {
    Goes,
    Done,
    Failed(String),
}

impl Pending {
    pub(crate) fn new(goal: Goal, metadata: Metadata<'_>, scope: &Scope) -> Self {
        Self {
            goal,
            name: metadata.name.to_owned(),
            uid: metadata.uid.to_owned(),
            group: scope.group.clone(),
            since: now().seconds,
        }
    }

    fn encode(&self) -> String {
        let goal = match self.goal {
            Goal::Gone => "gone",
            Goal::Ended => "ended",
            Goal::Ready => "ready",
        };
        let text = format!(
            "{goal} {} {} {} {}",
            self.since, self.uid, self.group, self.name
        );
        URL_SAFE_NO_PAD.encode(text)
    }

    fn decode(id: &str) -> Option<Self> {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(id).ok()?).ok()?;
        let mut parts = text.splitn(5, ' ');
        let goal = match parts.next()? {
            "gone" => Goal::Gone,
            "ended" => Goal::Ended,
            "ready" => Goal::Ready,
            _ => return None,
        };
        Some(Self {
            goal,
            since: parts.next()?.parse().ok()?,
            uid: parts.next()?.to_owned(),
            group: parts.next()?.to_owned(),
            name: parts.next()?.to_owned(),
        })
    }

    /// The 202 response, with the URLs to poll.
    pub(crate) fn accepted(&self, req: &ApiRequest, scope: &Scope) -> Response {
        let mut response = StatusCode::ACCEPTED.into_response();
        let headers = response.headers_mut();
        for (header, what) in [
            (
                HeaderName::from_static("azure-asyncoperation"),
                "operationresults",
            ),
            (LOCATION, "operationstatuses"),
        ] {
            if let Ok(address) = HeaderValue::from_str(&self.address(req, scope, what)) {
                headers.insert(header, address);
            }
        }
        with_pause(response)
    }

    fn address(&self, req: &ApiRequest, scope: &Scope, what: &str) -> String {
        format!(
            "{}/subscriptions/{}/providers/Microsoft.BatchAI/locations/{}/{what}/{}?api-version={API_VERSION}",
            req.origin.as_str(),
            scope.subscription,
            wire::LOCATION,
            self.encode()
        )
    }

    async fn progress(&self, req: &ApiRequest) -> Result<Progress, ApiError> {
        match self.name.split('/').rev().nth(1) {
            Some("workspaces") => self.look::<Workspaces>(req, |_| false).await,
            Some("clusters") => self.look::<Clusters>(req, |_| false).await,
            Some("fileServers") => self.look::<FileServers>(req, |_| false).await,
            Some("experiments") => self.look::<Experiments>(req, |_| false).await,
            Some("jobs") => self.look::<Jobs>(req, has_ended).await,
            _ => Err(unknown()),
        }
    }

    async fn look<K: Kind>(
        &self,
        req: &ApiRequest,
        has_ended: fn(&K::Message) -> bool,
    ) -> Result<Progress, ApiError> {
        let there = with_retries(|| K::get(req.user.calls(), self.name.clone())).await;
        let there = match there {
            Ok(there) => there,
            // A deleted resource completes any operation.
            Err(status) if status.code() == Code::NotFound => return Ok(Progress::Done),
            Err(status) => return Err(status.into()),
        };
        let metadata = K::metadata(&there);
        Ok(match self.goal {
            _ if metadata.uid != self.uid => Progress::Done,
            Goal::Ended if has_ended(&there) => Progress::Done,
            Goal::Ready if metadata.state == ProvisioningState::Succeeded => Progress::Done,
            Goal::Ready if metadata.state == ProvisioningState::Failed => {
                let mut text = format!("{} could not be set up", self.name);
                for (index, error) in K::errors(&there).iter().enumerate() {
                    text.push_str(if index == 0 { ": " } else { "; " });
                    text.push_str(&error.message);
                }
                Progress::Failed(text)
            }
            Goal::Gone | Goal::Ended | Goal::Ready => Progress::Goes,
        })
    }
}

/// Sets `Retry-After`. Without it clients sleep for half a minute, and anything but whole seconds
/// crashes them.
pub(crate) fn with_pause(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

pub(crate) fn json_response(status: StatusCode, body: &Json) -> Response {
    let kind = [(CONTENT_TYPE, "application/json; charset=utf-8")];
    (status, kind, body.to_string()).into_response()
}

fn unknown() -> ApiError {
    let text = "the operation does not exist";
    ApiError::missing("OperationNotFound", text)
}

/// Serves the `Azure-AsyncOperation` URL: the state of an operation.
pub(crate) async fn result(
    req: &ApiRequest,
    scope: &Scope,
    id: &str,
) -> Result<Response, ApiError> {
    let pending = Pending::decode(id).ok_or_else(unknown)?;
    let since = time::from_seconds(pending.since);
    let mut shown = json!({
        "id": pending.address(req, scope, "operationresults"),
        "name": id,
        "status": "InProgress",
        "startTime": time::format(&since),
    });
    match pending.progress(req).await? {
        Progress::Goes => return Ok(with_pause(json_response(StatusCode::OK, &shown))),
        Progress::Done => {
            shown["status"] = "Succeeded".into();
            let scope = Scope {
                group: pending.group,
                ..scope.clone()
            };
            shown["properties"] = json!({"resourceId": scope.id(&pending.name)});
        }
        Progress::Failed(why) => {
            shown["status"] = "Failed".into();
            shown["error"] = json!({"code": "ProvisioningFailed", "message": why});
        }
    }
    shown["endTime"] = time::format(&now()).into();
    Ok(json_response(StatusCode::OK, &shown))
}

fn now() -> Timestamp {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    time::from_seconds(since.map_or(0, |since| since.as_secs().cast_signed()))
}

/// Serves the `Location` URL: 202 until the operation has finished.
pub(crate) async fn status(
    req: &ApiRequest,
    scope: &Scope,
    id: &str,
) -> Result<Response, ApiError> {
    let pending = Pending::decode(id).ok_or_else(unknown)?;
    match pending.progress(req).await? {
        Progress::Goes => Ok(pending.accepted(req, scope)),
        Progress::Done => Ok(StatusCode::OK.into_response()),
        Progress::Failed(why) => Err(ApiError::new(
            StatusCode::CONFLICT,
            "ProvisioningFailed",
            why,
        )),
    }
}

/// What the provider can do, for `operations.list`.
pub(crate) fn list() -> Response {
    const ACTIONS: [(&str, &str, &str); 4] = [
        ("workspaces/experiments/jobs/terminate", "Jobs", "Terminate"),
        (
            "workspaces/experiments/jobs/listoutputfiles",
            "Jobs",
            "List output files",
        ),
        (
            "workspaces/experiments/jobs/listremotelogininformation",
            "Jobs",
            "List nodes",
        ),
        (
            "workspaces/clusters/listremotelogininformation",
            "Clusters",
            "List nodes",
        ),
    ];
    let kinds = [
        ("workspaces", "Workspaces"),
        ("workspaces/clusters", "Clusters"),
        ("workspaces/fileservers", "File servers"),
        ("workspaces/experiments", "Experiments"),
        ("workspaces/experiments/jobs", "Jobs"),
    ];
    let verbs = [
        ("read", "Read"),
        ("write", "Create or update"),
        ("delete", "Delete"),
    ];
    let operation = |name: String, resource: &str, verb: &str| {
        json!({
            "name": format!("Microsoft.BatchAI/{name}"),
            "display": {
                "provider": "Trainyard", "resource": resource, "operation": verb, "description": format!("{verb}: {resource}")
            },
            "origin": "user",
        })
    };
    let plain = kinds.iter().flat_map(|(path, resource)| {
        verbs
            .iter()
            .map(move |(action, verb)| operation(format!("{path}/{action}"), resource, verb))
    });
    let actions = ACTIONS
        .iter()
        .map(|(path, resource, verb)| operation(format!("{path}/action"), resource, verb));
    let all: Vec<Json> = plain.chain(actions).collect();
    json_response(StatusCode::OK, &json!({ "value": all }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_id_is_self_contained() {
        let pending = Pending {
            goal: Goal::Ended,
            name: "workspaces/w/experiments/e/jobs/j".to_owned(),
            uid: "0-1".to_owned(),
            group: String::new(),
            since: 7,
        };
        let id = pending.encode();
        assert!(
            id.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_'),
            "{id}"
        );
        assert_eq!(Pending::decode(&id), Some(pending));
        assert_eq!(Pending::decode("nonsense"), None);
    }
}
