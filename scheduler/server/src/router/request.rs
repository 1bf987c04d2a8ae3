//! Receives and checks a request before its service sees it: the size, and that it has no fields
//! from a newer release, which decoding would drop silently. Also reads the caller's deadline.

use std::time::Duration;

use bytes::Buf as _;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full};
use tonic::Status;
use tonic::body::Body;
use trainyard_runtime::client::REQUEST_ID;
use trainyard_runtime::rpc::budget::Charge;
use trainyard_runtime::rpc::request_body::{HEAD_BYTES, RequestBody};
use trainyard_shared::rpc::unknown_fields::{newer_field, request_of};
use trainyard_shared::rpc::wire_field::text_at;

use crate::auth::audit;
use crate::replica::feature_level::VERSION;
use crate::rpc::methods::{Callers, Method};
use crate::rpc::status;

/// Largest message of a client. A job file is far below it.
pub const MAX_CLIENT_BYTES: usize = 1024 * 1024;
/// Largest request that creates jobs, which may carry a script and an environment.
pub const MAX_SUBMISSION_BYTES: usize = 5 * MAX_CLIENT_BYTES / 2;
/// Largest message of an agent: a whole view.
pub const MAX_AGENT_BYTES: usize = 4 * 1024 * 1024;
/// A call gives up this long before its deadline, or a tenth of its time if that is less, so that
/// the response still arrives.
const MARGIN: Duration = Duration::from_millis(20);

/// The service and the method of a request.
fn names(request: &Request<Body>) -> (&str, &str) {
    let path = request.uri().path().trim_start_matches('/');
    path.split_once('/').unwrap_or_default()
}

/// The size limit for each message of an authenticated caller.
pub(super) fn max_bytes(request: &Request<Body>) -> usize {
    match names(request) {
        (_, "CreateJob" | "CreateJobArray" | "CreateJobSet" | "ReadJobFile") => {
            MAX_SUBMISSION_BYTES
        }
        ("trainyard.v1.VouchService", _) => MAX_AGENT_BYTES,
        _ => MAX_CLIENT_BYTES,
    }
}

/// Charges the request's body to the budget. A unary request is read completely, so that a slow
/// sender holds no permit and no turn; its charge is returned. A stream's body keeps the charge.
pub(super) async fn receive(
    request: &mut Request<Body>,
    method: Method,
    mut charge: Charge,
) -> Result<Option<Charge>, Status> {
    let (service, name) = names(request);
    let is_unary = method.callers == Callers::Strangers || request_of(service, name).is_some();
    charge.set(0)?;
    let body = RequestBody::take(request, charge);
    if !is_unary {
        *request.body_mut() = body.stream();
        return Ok(None);
    }
    let (message, charge) = body.unary().await?;
    *request.body_mut() = Body::new(Full::new(message));
    Ok(Some(charge))
}

/// Checks the message of a request that has been received, and returns the resource name in the
/// field `at`. Services check their streams themselves.
pub async fn checked(request: Request<Body>, at: &str) -> Result<(Request<Body>, String), Status> {
    let (service, method) = names(&request);
    let Some(message) = request_of(service, method) else {
        return Ok((request, String::new()));
    };
    let (parts, body) = request.into_parts();
    let bytes = body.collect().await?.to_bytes();
    let encoded = match bytes.chunk().split_at_checked(HEAD_BYTES) {
        Some((&[0, ..], encoded)) => encoded,
        // Gzip has been removed, and no service accepts another compression.
        _ => &[],
    };
    // The audit trail names the resource also where the role does not depend on it.
    let mut named = [at, "name", "parent"]
        .into_iter()
        .filter_map(|field| text_at(&message, encoded, field));
    audit::set_resource(named.find(|name| !name.is_empty()).unwrap_or_default(), "");
    if let Some(newer) = newer_field(&message, encoded) {
        return Err(status::invalid_field(
            &newer.message,
            format!(
                "field {} is from a newer release than the schedulers run ({VERSION}), and they would ignore it: upgrade the \
                 schedulers, or omit the new field",
                newer.number
            ),
        ));
    }
    let about = match at {
        "" => Some(""),
        at => text_at(&message, encoded, at),
    };
    let about = about.ok_or_else(|| status::invalid_field(at, "cannot be read"))?;
    let about = about.to_owned();
    let request = Request::from_parts(parts, Body::new(Full::new(bytes)));
    Ok((request, about))
}

/// The ID by which repeats of the request are recognised, if the client sent one.
pub fn id(headers: &HeaderMap) -> Result<Option<String>, Status> {
    match headers.get(REQUEST_ID).map(|value| value.to_str()) {
        None => Ok(None),
        Some(Ok(id)) if id.len() <= 64 => Ok(Some(id.to_owned())),
        Some(_) => Err(status::invalid_field(
            REQUEST_ID,
            "must have at most 64 ASCII characters; use a UUID",
        )),
    }
}

/// How long the call may take, by the caller's own deadline; `None`: it has none.
pub fn request_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if number.len() > 8 {
        return None;
    }
    let number: u64 = number.parse().ok()?;
    let time = match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    Some(time - MARGIN.min(time / 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_gives_up_a_little_before_its_caller() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            request_timeout(&headers)
        };
        assert_eq!(of("2S"), Some(Duration::from_millis(1980)));
        assert_eq!(of("100m"), Some(Duration::from_millis(90)));
        assert_eq!(
            of("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3600) - MARGIN)
        );
        for wrong in ["", "S", "1", "-1S", "123456789S", "1ü"] {
            let mut headers = HeaderMap::new();
            if let Ok(value) = http::HeaderValue::from_bytes(wrong.as_bytes()) {
                headers.insert("grpc-timeout", value);
            }
            assert_eq!(request_timeout(&headers), None, "{wrong}");
        }
    }
}
