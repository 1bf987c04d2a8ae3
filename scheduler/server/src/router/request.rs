//! Checks a client request before its service sees it: the size, and that it has no fields from a
//! newer release, which decoding would drop silently. Also reads the caller's deadline.

use std::time::Duration;

use bytes::Buf as _;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use tonic::body::Body;
use tonic::{Code, Status};
use trainyard_runtime::client::REQUEST_ID;
use trainyard_shared::rpc::unknown_fields::{newer_field, request_of};
use trainyard_shared::rpc::wire_field::text_at;

use crate::auth::audit;
use crate::replica::feature_level::VERSION;
use crate::rpc::status;

/// Largest message of a client. A job file is far below it.
pub const MAX_CLIENT_BYTES: usize = 1024 * 1024;
/// Largest request that creates jobs, which may carry a script and an environment.
pub const MAX_SUBMISSION_BYTES: usize = 5 * MAX_CLIENT_BYTES / 2;
/// Before each message: whether it is compressed, and its length.
pub(super) const HEAD_BYTES: usize = 5;
/// A call gives up this long before its deadline, or a tenth of its time if that is less, so that
/// the response still arrives.
const MARGIN: Duration = Duration::from_millis(20);

/// Reads and checks the request's message, and returns the resource name in the field `at`.
/// Services check their streams themselves.
pub async fn checked(request: Request<Body>, at: &str) -> Result<(Request<Body>, String), Status> {
    let mut path = request.uri().path().trim_start_matches('/').split('/');
    let method = path.next().zip(path.next());
    let Some(message) = method.and_then(|(service, method)| request_of(service, method)) else {
        return Ok((request, String::new()));
    };
    let limit = match method {
        Some((_, "CreateJob" | "CreateJobArray" | "ReadJobFile")) => MAX_SUBMISSION_BYTES,
        _ => MAX_CLIENT_BYTES,
    };
    let (parts, body) = request.into_parts();
    let body = Limited::new(body, limit + HEAD_BYTES)
        .collect()
        .await
        .map_err(|error| {
            if error.is::<LengthLimitError>() {
                too_large(limit)
            } else if let Some(status) = error.downcast_ref::<Status>().filter(|status| {
                matches!(
                    status.code(),
                    Code::ResourceExhausted | Code::InvalidArgument
                )
            }) {
                status.clone()
            } else {
                Status::cancelled(format!("the request was not received completely: {error}"))
            }
        })?;
    let bytes = body.to_bytes();
    let encoded = match bytes.chunk().split_at_checked(HEAD_BYTES) {
        // Only what the service will read counts.
        Some((&[0, ref length @ ..], rest)) => {
            let length = length
                .iter()
                .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
            rest.get(..length).unwrap_or(rest)
        }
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

pub(super) fn too_large(limit: usize) -> Status {
    Status::resource_exhausted(format!(
        "the request is larger than {limit} bytes; send less at a time"
    ))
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
