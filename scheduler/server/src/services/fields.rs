//! Validation of the request fields that many methods share: names, request IDs and etags.

use std::fmt::Display;
use std::str::FromStr;

use tonic::Status;
use trainyard_shared::names::{ExperimentName, NameError, WorkspaceName};
use trainyard_shared::validate::FieldViolation;

use crate::rpc::status;

/// Longest `request_id`.
const MAX_REQUEST_ID: usize = 64;
/// Longest name or etag that is looked at.
const MAX_NAME: usize = 1024;

/// Parses the resource name in a field.
pub(super) fn name<N>(field: &str, text: &str) -> Result<N, Status>
where
    N: FromStr<Err = NameError>,
{
    text.parse().map_err(|e| status::name(field, &e))
}

/// Unwraps a name that was made from a parent and an id.
pub(super) fn child<N>(field: &str, made: Result<N, NameError>) -> Result<N, Status> {
    made.map_err(|e| status::name(field, &e))
}

/// Checks the parent of a list: a workspace, or `workspaces/-` for any.
pub(super) fn list_parent(parent: &str) -> Result<(), Status> {
    if parent == "workspaces/-" {
        return Ok(());
    }
    name::<WorkspaceName>("parent", parent).map(|_| ())
}

pub(super) fn check_request_id(request_id: &str) -> Result<(), Status> {
    if request_id.len() > MAX_REQUEST_ID {
        return Err(status::invalid_field(
            "request_id",
            format!(
                "has {} bytes; the maximum is {MAX_REQUEST_ID}, and a UUID is recommended",
                request_id.len()
            ),
        ));
    }
    Ok(())
}

pub(super) fn check_etag(etag: &str) -> Result<(), Status> {
    if etag.len() > MAX_NAME {
        return Err(status::invalid_field("etag", "is too long to be an etag"));
    }
    Ok(())
}

/// Refuses a resource that breaks the rules of its fields.
pub(super) fn check(resource: &dyn Display, violations: &[FieldViolation]) -> Result<(), Status> {
    if violations.is_empty() {
        Ok(())
    } else {
        Err(status::invalid(&resource.to_string(), violations))
    }
}

/// The message of a request that must have one.
pub(super) fn required<T>(field: &str, message: Option<T>) -> Result<T, Status> {
    message.ok_or_else(|| status::invalid_field(field, "is missing"))
}

/// Checks the parent of a list of jobs; `-` stands for any workspace or experiment.
pub(super) fn jobs_parent(parent: &str) -> Result<(), Status> {
    // With any id in place of `-` the name must be one.
    let parts: Vec<&str> = parent
        .split('/')
        .map(|part| if part == "-" { "any" } else { part })
        .collect();
    let named = parts.join("/");
    named.parse::<ExperimentName>().map(|_| ()).map_err(|_| {
        status::invalid_field(
            "parent",
            format!(
                "{parent:?} does not have the form workspaces/WORKSPACE/experiments/EXPERIMENT, where `-` matches any name"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_of_lists() {
        for good in [
            "workspaces/w/experiments/e",
            "workspaces/-/experiments/-",
            "workspaces/w/experiments/-",
            "workspaces/-/experiments/e",
        ] {
            assert!(jobs_parent(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "workspaces/w",
            "workspaces/w/experiments",
            "-/w/experiments/e",
        ] {
            assert!(jobs_parent(bad).is_err(), "{bad}");
        }
    }
}
