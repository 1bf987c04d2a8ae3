//! Responses in the format of Azure Storage: XML bodies, and the headers that its libraries
//! require.

use axum::http::header::{CONTENT_TYPE, ETAG, LAST_MODIFIED, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use trainyard_proto::v1::FileInfo;
use trainyard_shared::text::time;

use super::request::{FileRequest, Service};
use crate::download::tag;
use crate::error::ApiError;

/// Responses are the same in all protocol versions, so the client's version is echoed.
const VERSION: HeaderName = HeaderName::from_static("x-ms-version");
const ID: HeaderName = HeaderName::from_static("x-ms-request-id");
const ENCRYPTED: HeaderName = HeaderName::from_static("x-ms-request-server-encrypted");
const CODE: HeaderName = HeaderName::from_static("x-ms-error-code");

/// A success without a body. Its modification time is that of `file`, or else now.
pub(super) fn made(status: StatusCode, file: Option<&FileInfo>) -> Response {
    let mut response = status.into_response();
    stamp(response.headers_mut(), file);
    response
}

/// Sets `Last-Modified` and `ETag`.
pub(super) fn stamp(headers: &mut HeaderMap, file: Option<&FileInfo>) {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.map_or(0, |now| i64::try_from(now.as_secs()).unwrap_or(0));
    let new = FileInfo {
        modified_seconds: now,
        ..FileInfo::default()
    };
    let file = file.unwrap_or(&new);
    let values = [
        (LAST_MODIFIED, time::http(file.modified_seconds)),
        (ETAG, tag(file)),
    ];
    for (name, value) in values {
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
    }
}

/// Adds the headers that every response needs.
pub(super) fn complete(mut response: Response, asked: &HeaderMap) -> Response {
    let headers = response.headers_mut();
    let version = asked.get(VERSION).cloned();
    headers.insert(
        VERSION,
        version.unwrap_or(HeaderValue::from_static("2018-03-28")),
    );
    let id = asked.get("x-ms-client-request-id").cloned();
    headers.insert(ID, id.unwrap_or(HeaderValue::from_static("none")));
    headers.insert(ENCRYPTED, HeaderValue::from_static("false"));
    // Files are untrusted, and share the dashboard's origin.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The response to any create, because bound shares and containers always exist.
pub(super) fn exists(req: &FileRequest) -> ApiError {
    let text = format!("the {} {} already exists", req.service.word(), req.share);
    let code = format!("{}AlreadyExists", req.service.code());
    ApiError::new(StatusCode::CONFLICT, &code, text)
}

pub(super) fn refusal(error: &ApiError, is_head: bool) -> Response {
    let shown = error.to_json();
    let text = |key: &str| shown["error"][key].as_str().unwrap_or_default().to_owned();
    let (code, message) = (text("code"), text("message"));
    let body = if is_head {
        String::new()
    } else {
        document(&format!(
            "<Error><Code>{}</Code><Message>{}</Message></Error>",
            escape(&code),
            escape(&message)
        ))
    };
    let mut response = xml(body);
    *response.status_mut() = error.status();
    if let Ok(code) = HeaderValue::from_str(&code) {
        response.headers_mut().insert(CODE, code);
    }
    response
}

fn document(body: &str) -> String {
    format!("<?xml version=\"1.0\" encoding=\"utf-8\"?>{body}")
}

fn xml(body: String) -> Response {
    let kind = HeaderValue::from_static("application/xml");
    ([(CONTENT_TYPE, kind)], body).into_response()
}

/// One page of a list, and the name with which the next starts.
pub(super) fn list(req: &FileRequest, files: &[FileInfo], next: &str) -> Response {
    let entries: String = files.iter().map(|file| entry(req.service, file)).collect();
    let (share, next) = (escape(&req.share), escape(next));
    let body = match req.service {
        Service::Files => format!(
            "<EnumerationResults ShareName=\"{share}\" DirectoryPath=\"{}\"><Entries>{entries}</Entries><NextMarker>{next}</NextMarker>\
             </EnumerationResults>",
            escape(&req.path)
        ),
        Service::Blobs => format!(
            "<EnumerationResults ContainerName=\"{share}\"><Blobs>{entries}</Blobs><NextMarker>{next}</NextMarker></EnumerationResults>"
        ),
    };
    xml(document(&body))
}

fn entry(service: Service, file: &FileInfo) -> String {
    let (name, size) = (escape(&file.name), file.size_bytes);
    let (modified, tag) = (time::http(file.modified_seconds), tag(file));
    match (service, file.is_directory) {
        (Service::Files, true) => format!("<Directory><Name>{name}</Name></Directory>"),
        (Service::Files, false) => format!(
            "<File><Name>{name}</Name><Properties><Content-Length>{size}</Content-Length></Properties></File>"
        ),
        (Service::Blobs, true) => format!("<BlobPrefix><Name>{name}</Name></BlobPrefix>"),
        (Service::Blobs, false) => format!(
            "<Blob><Name>{name}</Name><Properties><Last-Modified>{modified}</Last-Modified><Etag>{}</Etag>\
             <Content-Length>{size}</Content-Length><Content-Type>application/octet-stream</Content-Type><BlobType>BlockBlob</BlobType>\
             </Properties></Blob>",
            escape(&tag)
        ),
    }
}

/// Escapes text for XML. File names may contain characters that XML cannot represent.
fn escape(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => safe.push('\u{fffd}'),
            c => safe.push(c),
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_files_cannot_break_a_list() {
        let file = FileInfo {
            name: "a<b>&\"\u{1}".to_owned(),
            size_bytes: 3,
            modified_seconds: 1,
            ..FileInfo::default()
        };
        let name = "<Name>a&lt;b&gt;&amp;&quot;\u{fffd}</Name>";
        for service in [Service::Files, Service::Blobs] {
            assert!(entry(service, &file).contains(name), "{service:?}");
        }
        assert!(entry(Service::Blobs, &file).contains("Thu, 01 Jan 1970 00:00:01 GMT"));
    }
}
