//! Errors in the form that Batch AI clients expect: a status, and
//! `{"error": {"code", "message", "target", "details"}}`.
//!
//! A permanent error is never a 5xx, because clients retry those and then drop the message. Texts
//! are plain ASCII, because clients from 2018 cannot print anything else.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value as Json, json};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_runtime::rpc::overload;
use trainyard_shared::file::{FileErrors, MAX_FILE_BYTES};
use trainyard_shared::names::last_segment;
use trainyard_shared::rpc::reason;

/// An error response.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    code: String,
    message: String,
    target: String,
    details: Vec<Detail>,
}

/// One of several field errors.
#[derive(Debug)]
struct Detail {
    target: String,
    message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            code: code.to_owned(),
            message: message.into(),
            target: String::new(),
            details: Vec::new(),
        }
    }

    /// Something in the request is wrong.
    pub(crate) fn bad(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// A field of the request is wrong.
    pub(crate) fn field(target: &str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            target: target.to_owned(),
            ..Self::bad("InvalidParameter", format!("{target}: {message}"))
        }
    }

    /// The request conflicts with an existing resource.
    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "PropertyChangeNotAllowed", message)
    }

    /// A 404 for the Trainyard resource name `name`.
    pub(crate) fn not_found(name: &str) -> Self {
        let mut parts = name.rsplit('/');
        let (id, collection) = (parts.next().unwrap_or(name), parts.next());
        let (code, word) = match collection {
            Some("workspaces") => ("WorkspaceNotFound", "workspace"),
            Some("clusters") => ("ClusterNotFound", "cluster"),
            Some("fileServers") => ("FileServerNotFound", "file server"),
            Some("experiments") => ("ExperimentNotFound", "experiment"),
            Some("jobs") => ("JobNotFound", "job"),
            _ => ("ResourceNotFound", "resource"),
        };
        let text = format!("The specified {word} {id} is not found");
        Self::new(StatusCode::NOT_FOUND, code, text)
    }

    /// A 404 for something other than a resource.
    pub(crate) fn missing(code: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn too_large() -> Self {
        let text = format!("the request body is larger than {MAX_FILE_BYTES} bytes");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", text)
    }

    /// The caller is not authenticated.
    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "AuthenticationFailed", message)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// The body of the answer.
    pub(crate) fn to_json(&self) -> Json {
        let mut error = json!({"code": self.code, "message": ascii(&self.message)});
        if !self.target.is_empty() {
            error["target"] = ascii(&self.target).into();
        }
        if !self.details.is_empty() {
            let details = self.details.iter().map(|detail| {
                json!({"code": self.code, "message": ascii(&detail.message), "target": ascii(&detail.target)})
            });
            error["details"] = details.collect();
        }
        json!({ "error": error })
    }

    fn with_details(self, mistakes: impl Iterator<Item = (String, String)>) -> Self {
        let mut details: Vec<Detail> = mistakes
            .map(|(target, message)| Detail { target, message })
            .collect();
        let target = details
            .first()
            .map_or(String::new(), |detail| detail.target.clone());
        // A single error is already in the message.
        if details.len() == 1 {
            details.clear();
        }
        Self {
            target,
            details,
            ..self
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = self.to_json().to_string();
        let mut response = (self.status, body).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if matches!(
            self.status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        ) {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// An invalid request body.
impl From<FileErrors> for ApiError {
    fn from(errors: FileErrors) -> Self {
        let mistakes: Vec<(String, String)> = errors
            .errors
            .into_iter()
            .map(|issue| (issue.field, issue.message))
            .collect();
        let said: Vec<String> = mistakes
            .iter()
            .take(3)
            .map(|(field, message)| match field.as_str() {
                "" => message.clone(),
                field => format!("{field}: {message}"),
            })
            .collect();
        Self::bad("InvalidParameter", said.join("; ")).with_details(mistakes.into_iter())
    }
}

/// What the gRPC services refused.
impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        let is_quota = overload::is_refused_for(&status, reason::QUOTA_EXCEEDED);
        match status.code() {
            Code::NotFound => match status.get_details_resource_info() {
                Some(info) if !info.resource_name.is_empty() => {
                    Self::not_found(&info.resource_name)
                }
                _ => Self::new(StatusCode::NOT_FOUND, "ResourceNotFound", message),
            },
            Code::InvalidArgument | Code::OutOfRange => {
                let fields = status.get_details_bad_request();
                let fields = fields.map(|fields| fields.field_violations);
                let mistakes = fields.unwrap_or_default().into_iter();
                Self::bad("InvalidParameter", message)
                    .with_details(mistakes.map(|mistake| (mistake.field, mistake.description)))
            }
            Code::AlreadyExists => Self::conflict(message),
            Code::FailedPrecondition | Code::Aborted => {
                Self::new(StatusCode::CONFLICT, "OperationNotAllowed", message)
            }
            Code::Unauthenticated => Self::unauthenticated(message),
            Code::PermissionDenied => {
                Self::new(StatusCode::FORBIDDEN, "AuthorizationFailed", message)
            }
            Code::ResourceExhausted if is_quota => {
                Self::new(StatusCode::CONFLICT, "ClusterQuotaReached", message)
            }
            Code::ResourceExhausted if overload::delay(&status).is_some() => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message)
            }
            Code::ResourceExhausted => Self::bad("InvalidParameter", message),
            Code::Unimplemented => Self::bad("OperationNotSupported", message),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "ServerBusy", message)
            }
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => Self::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalServerError",
                message,
            ),
        }
    }
}

/// Converts typographic punctuation to its ASCII equivalent, and escapes other non-ASCII
/// characters.
fn ascii(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{2018}' | '\u{2019}' => plain.push('\''),
            '\u{201c}' | '\u{201d}' | '\u{201e}' => plain.push('"'),
            '\u{2010}'..='\u{2015}' => plain.push('-'),
            '\u{2026}' => plain.push_str("..."),
            '\u{2192}' => plain.push_str("->"),
            '\u{a0}' => plain.push(' '),
            c if c.is_ascii() => plain.push(c),
            c => plain.extend(c.escape_unicode()),
        }
    }
    plain
}

/// The conflict for a workspace that exists in another resource group.
pub(crate) fn elsewhere(name: &str, group: &str) -> ApiError {
    let id = last_segment(name);
    ApiError::conflict(format!(
        "the workspace {id} exists in the resource group {group}; use that group, or another name"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use std::time::Duration;
    use tonic_types::ErrorDetails;

    fn with_reason(code: Code, reason: &str) -> Status {
        let details =
            ErrorDetails::with_error_info(reason, reason::DOMAIN, HashMap::<String, String>::new());
        Status::with_error_details(code, "why", details)
    }

    #[test]
    fn permanent_errors_are_not_5xx() {
        for (status, expected) in [
            (Status::not_found("x"), 404),
            (Status::invalid_argument("x"), 400),
            (Status::already_exists("x"), 409),
            (Status::failed_precondition("x"), 409),
            (Status::unauthenticated("x"), 401),
            (Status::permission_denied("x"), 403),
            (
                with_reason(Code::ResourceExhausted, reason::QUOTA_EXCEEDED),
                409,
            ),
            (Status::resource_exhausted("too large"), 400),
            (overload::refusal("x", Duration::from_millis(100)), 429),
            (Status::unavailable("x"), 503),
        ] {
            let response = ApiError::from(status.clone()).into_response();
            assert_eq!(response.status().as_u16(), expected, "{status}");
            let retries = response.headers().get(RETRY_AFTER).map(|v| v.as_bytes());
            // Clients crash unless the value is a whole number of seconds, at least 1.
            let expected = (expected == 429 || expected == 503).then_some(&b"1"[..]);
            assert_eq!(retries, expected, "{status}");
        }
    }

    #[test]
    fn a_resource_that_is_missing_has_the_code_of_its_kind() {
        let mut details = ErrorDetails::new();
        details.set_resource_info("", "workspaces/w/experiments/e/jobs/j", "", "");
        let status = Status::with_error_details(Code::NotFound, "no", details);
        assert_eq!(
            ApiError::from(status).to_json(),
            json!({"error": {"code": "JobNotFound", "message": "The specified job j is not found"}})
        );
    }

    #[test]
    fn each_mistake_is_named_with_its_field() {
        let mut details = ErrorDetails::new();
        details.add_bad_request_violation("nodeCount", "required");
        details.add_bad_request_violation("cluster.id", "unknown");
        let status = Status::with_error_details(Code::InvalidArgument, "both", details);
        let error = &ApiError::from(status).to_json()["error"];
        assert_eq!(error["target"], "nodeCount");
        assert_eq!(error["details"][1]["target"], "cluster.id");
        assert_eq!(error["details"][1]["message"], "unknown");
        assert!(error["details"][1]["code"].is_string());
    }

    #[test]
    fn texts_are_plain_ascii() {
        assert_eq!(ascii("“a” → b… – für ‘c’"), "\"a\" -> b... - f\\u{fc}r 'c'");
    }
}
