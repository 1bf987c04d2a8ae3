//! The `[traces]` table in a daemon's settings. Values that it omits come from OpenTelemetry's
//! standard environment variables. Without the table, those variables are ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use http::Uri;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tonic::metadata::{Ascii, MetadataKey, MetadataValue};

use super::ids::Ratio;
use crate::daemon::proxy::Proxy;

/// The export of [job traces](docs/reference/traces.md), which is off without this table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    /// URL of the collector, for OTLP over gRPC: `http://HOST:PORT`, or `https://` for TLS.
    /// Default: `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub endpoint: Option<String>,
    /// Headers to send with each request to the collector, such as `{ authorization = "Bearer
    /// TOKEN" }`. Default: `OTEL_EXPORTER_OTLP_HEADERS`.
    pub headers: Option<Headers>,
    /// CA certificates that verify the collector in addition to the CAs that the host trusts, in
    /// PEM format. Default: `OTEL_EXPORTER_OTLP_CERTIFICATE`.
    pub ca: Option<PathBuf>,
    /// Client certificate to present to the collector, in PEM format. Default: none.
    pub certificate: Option<PathBuf>,
    /// The private key of `certificate`, in PEM format.
    pub key: Option<PathBuf>,
    /// [HTTP proxy](docs/admin/systemd.md#send-requests-through-a-proxy) for the collector:
    /// `http://[USER:PASSWORD@]HOST:PORT`. Default: none.
    pub proxy: Option<Proxy>,
    /// Fraction of jobs to trace, from 0 to 1. Use the same value on every scheduler and agent.
    /// Default: 1.
    #[serde(default)]
    pub ratio: Ratio,
}

/// Validated export settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The collector's OTLP/gRPC URL: `http://HOST:PORT` or `https://HOST:PORT`.
    pub endpoint: String,
    /// Sent with each export, for example to authenticate.
    pub headers: Headers,
    /// PEM file with the CAs that verify the collector. `None` uses the host's trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The HTTP proxy through which the collector is reached.
    pub proxy: Option<Proxy>,
    /// Which traces are sent.
    pub ratio: Ratio,
    /// Resource attributes that add to or override the daemon's own.
    pub resource: Vec<(String, String)>,
}

/// Headers. Their values are never printed.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Headers(pub BTreeMap<String, String>);

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The invalid key, and how to fix it.
type Mistake = (&'static str, String);

impl Table {
    /// Makes relative paths relative to a directory.
    pub fn place(&mut self, base: &Path) {
        let paths = [&mut self.ca, &mut self.certificate, &mut self.key];
        for path in paths.into_iter().flatten() {
            *path = base.join(&*path);
        }
    }

    /// As [`Table::settings`], with the environment of this process.
    ///
    /// # Errors
    /// The first mistake.
    pub fn with_environment(&self) -> Result<Settings, Mistake> {
        self.settings(|name| std::env::var(name).ok())
    }

    /// Validates the table, and takes missing values from OpenTelemetry's environment variables,
    /// which `variable` looks up. Returns only the first error.
    pub fn settings(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Settings, Mistake> {
        let variable = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        // The variable for traces overrides the general one.
        let exporter = |name: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => {
                let protocol = exporter("PROTOCOL").unwrap_or_default();
                if protocol.starts_with("http/") {
                    let text = format!(
                        "is missing, and OTEL_EXPORTER_OTLP_ENDPOINT is for {protocol}; {EXAMPLE}"
                    );
                    return Err(("traces.endpoint", text));
                }
                exporter("ENDPOINT")
                    .ok_or_else(|| ("traces.endpoint", format!("is missing; {EXAMPLE}")))?
            }
        };
        check_endpoint(&endpoint).map_err(|problem| ("traces.endpoint", problem))?;
        let headers = match &self.headers {
            Some(headers) => headers.clone(),
            None => Headers(pairs(&exporter("HEADERS").unwrap_or_default()).collect()),
        };
        for (name, value) in &headers.0 {
            check_header(name, value).map_err(|problem| ("traces.headers", problem))?;
        }
        let identity = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
            (None, None) => None,
            (Some(_), None) => {
                let text = "also set the certificate's key: key = \"FILE\"".to_owned();
                return Err(("traces.certificate", text));
            }
            (None, Some(_)) => {
                let text = "also set the key's certificate: certificate = \"FILE\"".to_owned();
                return Err(("traces.key", text));
            }
        };
        let attributes = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        let name = variable("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name));
        Ok(Settings {
            endpoint,
            headers,
            ca: self
                .ca
                .clone()
                .or_else(|| exporter("CERTIFICATE").map(PathBuf::from)),
            identity,
            proxy: self.proxy.clone(),
            ratio: self.ratio,
            resource: pairs(&attributes).chain(name).collect(),
        })
    }
}

const EXAMPLE: &str = "write the URL at which a collector accepts OTLP over gRPC, such as endpoint = \"http://127.0.0.1:4317\"";

fn check_endpoint(endpoint: &str) -> Result<(), String> {
    let wrong = |why: &str| Err(format!("{endpoint:?} {why}; {EXAMPLE}"));
    let Ok(uri) = endpoint.parse::<Uri>() else {
        return wrong("is not a valid URL");
    };
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return wrong("does not begin with http:// or https://");
    }
    if uri.authority().is_some_and(|it| it.as_str().contains('@')) {
        // Do not quote the URL, because it contains a password.
        let text = "put the user name and password in headers: headers = { authorization = \"Basic ...\" }";
        return Err(text.to_owned());
    }
    if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
        return wrong("has a path, which only OTLP over HTTP uses");
    }
    Ok(())
}

fn check_header(name: &str, value: &str) -> Result<(), String> {
    let is_name = name.parse::<MetadataKey<Ascii>>().is_ok() && !name.starts_with("grpc-");
    if !is_name {
        return Err(format!(
            "{name:?} is not a valid header name; write a name such as authorization"
        ));
    }
    match value.parse::<MetadataValue<Ascii>>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!(
            "the value of {name} must contain only printable ASCII characters"
        )),
    }
}

/// `NAME=VALUE,NAME=VALUE`, as OpenTelemetry's variables have it.
fn pairs(text: &str) -> impl Iterator<Item = (String, String)> {
    text.split(',').filter_map(|pair| {
        let (name, value) = pair.split_once('=')?;
        let value = percent_decode_str(value.trim()).decode_utf8_lossy();
        Some((name.trim().to_owned(), value.into_owned()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(text: &str) -> Table {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn opentelemetry_variables_fill_in_missing_settings() {
        let variables = |name: &str| {
            let value = match name {
                "OTEL_EXPORTER_OTLP_ENDPOINT" => "http://all:4317",
                "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" => "http://traces:4317",
                "OTEL_EXPORTER_OTLP_HEADERS" => "authorization=Bearer%20secret, x-team=gpu",
                "OTEL_RESOURCE_ATTRIBUTES" => "deployment.environment.name=lab",
                _ => return None,
            };
            Some(value.to_owned())
        };
        let found = Table::default().settings(variables).unwrap();
        assert_eq!(found.endpoint, "http://traces:4317");
        assert_eq!(found.headers.0["authorization"], "Bearer secret");
        assert_eq!(found.resource[0].1, "lab");
        let shown = format!("{found:?}");
        assert!(shown.contains("x-team") && !shown.contains("secret"));
        let own = table("endpoint = 'https://own:4317'\nheaders = {}\nratio = 0.5");
        let found = own.settings(variables).unwrap();
        assert_eq!(found.endpoint, "https://own:4317");
        assert_eq!(found.headers, Headers::default());
        assert_eq!(Some(found.ratio), Ratio::new(0.5));
    }

    #[test]
    fn each_error_is_one_sentence_with_a_fix() {
        for (text, key, words) in [
            ("", "endpoint", "is missing; write the URL"),
            ("endpoint = 'collector:4317'", "endpoint", "begin with http"),
            ("endpoint = 'http://c:4318/v1/traces'", "endpoint", "a path"),
            ("endpoint = 'no address'", "endpoint", "not a valid URL"),
            ("endpoint = 'http://me:pass@c:4317'", "endpoint", "headers"),
            (
                "endpoint = 'http://c:4317'\nheaders = { 'a b' = 'c' }",
                "headers",
                "not a valid header name",
            ),
            (
                "endpoint = 'http://c:4317'\nheaders = { a = \"b\\nc\" }",
                "headers",
                "value of a",
            ),
            (
                "endpoint = 'http://c:4317'\nkey = 'k'",
                "key",
                "certificate",
            ),
        ] {
            let (at, problem) = table(text).settings(|_| None).unwrap_err();
            assert_eq!(at, format!("traces.{key}"), "{text}");
            assert!(problem.contains(words), "{problem}");
            assert!(!problem.contains("pass@"), "{problem}");
        }
        let error = toml::from_str::<Table>("ratio = 10").unwrap_err();
        assert!(error.message().contains("from 0 to 1"), "{error}");
    }
}
