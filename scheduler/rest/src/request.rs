//! A parsed request as the handlers see it: the user, the path, the parameters, and the URL that
//! the client used.

use std::sync::Arc;

use axum::http::header::HOST;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value as Json;
use trainyard_http::User;
use trainyard_runtime::daemon::web::Caller;

use crate::context::Context;
use crate::error::ApiError;
use crate::settings::Settings;

/// The only supported API version.
pub(crate) const API_VERSION: &str = "2018-05-01";
/// The characters to escape in a query. Clients fail on braces in links.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const MAX_RESULTS: u32 = 1000;

/// The base URL that the client used, without a trailing slash. All links in responses start with
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin(String);

impl Origin {
    /// The configured public URL, or else the request's own.
    pub(crate) fn of(parts: &Parts, settings: &Settings) -> Result<Self, ApiError> {
        if let Some(url) = &settings.public_url {
            return Ok(Self(url.trim_end_matches('/').to_owned()));
        }
        let header = parts.headers.get(HOST).and_then(|host| host.to_str().ok());
        let host = header.or_else(|| parts.uri.authority().map(|host| host.as_str()));
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
        match host {
            Some(host) if !host.is_empty() && host.bytes().all(plain) => {
                Ok(Self(format!("{}://{host}", scheme(parts))))
            }
            _ => Err(ApiError::bad(
                "InvalidHostName",
                "the request has no valid Host header",
            )),
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The scheme that the client used.
fn scheme(parts: &Parts) -> &'static str {
    let caller = parts.extensions.get::<Caller>();
    if caller.is_some_and(|caller| caller.is_encrypted) {
        "https"
    } else {
        "http"
    }
}

/// Parameters of a query or a form. Their names are read without regard to case.
#[derive(Debug, Default)]
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = form_urlencoded::parse(text.as_bytes());
        Self(pairs.into_owned().collect())
    }

    pub(crate) fn of(uri: &Uri) -> Self {
        Self::parse(uri.query().unwrap_or_default())
    }

    /// The value of a parameter; empty: there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        let mut pairs = self.0.iter();
        let pair = pairs.find(|(key, _)| key.eq_ignore_ascii_case(name));
        pair.map_or("", |(_, value)| value)
    }
}

/// Percent-encodes a query value.
pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

pub(crate) struct ApiRequest {
    pub(crate) context: Arc<Context>,
    pub(crate) method: Method,
    /// The path as it came.
    path: String,
    /// Its parts, decoded.
    pub(crate) segments: Vec<String>,
    pub(crate) query: Parameters,
    pub(crate) origin: Origin,
    /// The same for all tries of a request.
    pub(crate) client_request_id: String,
    pub(crate) body: Vec<u8>,
    pub(crate) user: User,
    /// The API token with which the user signed in.
    pub(crate) token: String,
}

impl ApiRequest {
    pub(crate) fn new(
        context: Arc<Context>,
        parts: &Parts,
        origin: Origin,
        body: Vec<u8>,
        (user, token): (User, String),
    ) -> Result<Self, ApiError> {
        let path = parts.uri.path();
        let segments: Result<Vec<String>, _> = path
            .split('/')
            .filter(|part| !part.is_empty())
            .map(|part| percent_decode_str(part).decode_utf8().map(Into::into))
            .collect();
        let segments = segments
            .map_err(|_| ApiError::bad("InvalidResourceName", "the path is not valid UTF-8"))?;
        Ok(Self {
            context,
            method: parts.method.clone(),
            path: path.replace('{', "%7B").replace('}', "%7D"),
            segments,
            query: Parameters::of(&parts.uri),
            origin,
            client_request_id: header(&parts.headers, "x-ms-client-request-id"),
            body,
            user,
            token,
        })
    }

    /// Rejects other API versions, whose responses would have another format.
    pub(crate) fn check_version(&self) -> Result<(), ApiError> {
        match self.query.get("api-version") {
            API_VERSION => Ok(()),
            other => Err(ApiError::bad(
                "InvalidApiVersionParameter",
                format!(
                    "the api-version {other:?} is not supported; use {API_VERSION} by installing azure-mgmt-batchai==2.0.0"
                ),
            )),
        }
    }

    /// The body as an object. An empty body is an empty object: many requests have none, whatever
    /// their headers say.
    pub(crate) fn json(&self) -> Result<Json, ApiError> {
        if self.body.trim_ascii().is_empty() {
            return Ok(Json::Object(serde_json::Map::new()));
        }
        let wrong = |what: String| {
            ApiError::bad(
                "InvalidRequestContent",
                format!("the request body is {what}"),
            )
        };
        match serde_json::from_slice(&self.body) {
            Ok(body @ Json::Object(_)) => Ok(body),
            Ok(_) => Err(wrong("not a JSON object".to_owned())),
            Err(error) => Err(wrong(format!("not valid JSON: {error}"))),
        }
    }

    /// Most items that a page may have.
    pub(crate) fn max_results(&self) -> Result<u32, ApiError> {
        match self.query.get("maxresults") {
            "" => Ok(MAX_RESULTS),
            text => text
                .parse()
                .ok()
                .filter(|most| (1..=MAX_RESULTS).contains(most))
                .ok_or_else(|| {
                    let text = format!("must be a whole number from 1 to {MAX_RESULTS}");
                    ApiError::field("maxresults", text)
                }),
        }
    }

    /// Where the page before this one ended; empty: this is the first.
    pub(crate) fn page_token(&self) -> &str {
        self.query.get("skiptoken")
    }

    /// The URL of the next page. It repeats all parameters, because clients follow it unchanged.
    pub(crate) fn next_link(&self, token: &str) -> String {
        let mut link = format!("{}{}?", self.origin.as_str(), self.path);
        for (key, value) in &self.query.0 {
            if !key.eq_ignore_ascii_case("skiptoken") {
                link.push_str(&format!("{}={}&", escape(key), escape(value)));
            }
        }
        link.push_str(&format!("skiptoken={}", escape(token)));
        link
    }
}

fn header(headers: &HeaderMap, name: &str) -> String {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::Request;

    fn parts(uri: &str, host: &str) -> Parts {
        let request = Request::builder().uri(uri).header(HOST, host).body(());
        request.unwrap().into_parts().0
    }

    #[test]
    fn links_start_with_the_address_that_the_client_used() {
        let mut settings = Settings::default();
        let origin = Origin::of(&parts("/x", "front:8443"), &settings).unwrap();
        assert_eq!(origin.as_str(), "http://front:8443");
        assert!(Origin::of(&parts("/x", "a b"), &settings).is_err());
        settings.public_url = Some("https://batchai.example.org/".to_owned());
        let origin = Origin::of(&parts("/x", "10.0.0.1:1"), &settings).unwrap();
        assert_eq!(origin.as_str(), "https://batchai.example.org");
    }

    #[test]
    fn parameters_are_read_without_regard_to_case() {
        let pairs = Parameters::parse("maxResults=5&directory=a%2Fb+c&x");
        assert_eq!(pairs.get("maxresults"), "5");
        assert_eq!(pairs.get("directory"), "a/b c");
        assert_eq!((pairs.get("x"), pairs.get("y")), ("", ""));
        assert_eq!(escape("{a b}"), "%7Ba%20b%7D");
    }
}
