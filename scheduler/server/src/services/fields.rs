//! Validation of the request fields that many methods share: names, request IDs and etags.

use std::fmt::Display;
use std::str::FromStr;

use tonic::Status;
use trainyard_shared::names::{NameError, WorkspaceName};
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
