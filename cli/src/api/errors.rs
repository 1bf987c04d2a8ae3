//! Turns a gRPC status into an error message with a remedy. It must never hide the scheduler's own
//! message.

use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The rejected fields of a request, as pairs of path and reason.
pub(crate) fn violations(status: &Status) -> Vec<(String, String)> {
    let details = status.get_error_details();
    let Some(bad_request) = details.bad_request() else {
        return Vec::new();
    };
    bad_request
        .field_violations
        .iter()
        .map(|violation| (violation.field.clone(), violation.description.clone()))
        .collect()
}

/// The error message for users.
pub(crate) fn describe(status: &Status) -> String {
    let message = status.message().trim();
    let violations = violations(status);
    if !violations.is_empty() {
        let fields = violations.iter().map(|(field, why)| match field.as_str() {
            "" => why.clone(),
            field => format!("{field}: {why}"),
        });
        return fields.collect::<Vec<_>>().join("\n");
    }
    // A status with a specific reason already includes its remedy.
    let reason = status.get_details_error_info().map(|info| info.reason);
    match remedy(status.code()) {
        Some(_) if reason.as_deref() == Some("UNAUTHENTICATED") => message.to_owned(),
        _ if message.is_empty() => {
            format!("{} ({:?})", status.code().description(), status.code())
        }
        Some(remedy) => format!("{message}; {remedy}"),
        None => message.to_owned(),
    }
}

/// The name that gRPC gives a code.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// The remedy for a code whose messages include none. The shared client adds one for outages.
fn remedy(code: Code) -> Option<&'static str> {
    match code {
        Code::Unauthenticated => {
            Some("check that `--tls-dir` contains a certificate issued by this installation's CA")
        }
        Code::Unimplemented => {
            Some("the scheduler is older than this client; upgrade the scheduler")
        }
        Code::Internal | Code::Unknown | Code::DataLoss => {
            Some("this is an internal error of the scheduler; see its log for details")
        }
        _ => None,
    }
}

pub(crate) fn is_not_found(status: &Status) -> bool {
    status.code() == Code::NotFound
}

/// If the request was denied because the user is not a reader: the user, and the workspace (empty
/// if the request named none).
pub(crate) fn missing_reader(status: &Status) -> Option<(String, String)> {
    let mut facts = status.get_details_error_info()?.metadata;
    facts.get("role").filter(|role| *role == "reader")?;
    Some((facts.remove("user")?, facts.remove("workspace")?))
}

/// Whether the requested file of a job does not exist.
pub(crate) fn is_no_file(status: &Status) -> bool {
    let info = status.get_details_error_info();
    is_not_found(status) || info.is_some_and(|info| info.reason == "NO_FILE")
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn a_plain_error_keeps_its_message() {
        let status = Status::not_found(
            "there is no workspaces/w; `trainyard workspace list` shows those there are",
        );
        assert!(describe(&status).starts_with("there is no workspaces/w; "));
    }

    #[test]
    fn a_scheduler_fault_includes_a_remedy() {
        assert!(describe(&Status::internal("overflow")).contains("see its log for details"));
    }

    #[test]
    fn a_status_without_a_message_shows_its_code() {
        assert!(describe(&Status::aborted("")).contains("Aborted"));
    }

    #[test]
    fn field_violations_are_listed() {
        let details = ErrorDetails::with_bad_request(vec![
            tonic_types::FieldViolation::new("nodeCount", "must be at least 1"),
            tonic_types::FieldViolation::new("cluster", "is required"),
        ]);
        let status = Status::with_error_details(Code::InvalidArgument, "bad job", details);
        assert_eq!(
            describe(&status),
            "nodeCount: must be at least 1\ncluster: is required"
        );
    }
}
