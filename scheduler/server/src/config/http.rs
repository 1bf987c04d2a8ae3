//! The table `[http]`: where and how the scheduler serves browsers, monitoring and Batch AI
//! programs.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;
use trainyard_runtime::daemon::web::{Settings, Token};

use super::address::check_address;
use super::error::ConfigError;

/// What `[http]` says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpConfig {
    /// `HOST:PORT` to listen on.
    pub listen: String,
    /// A second port that speaks plain HTTP, for programs on this host.
    pub plain_listen: Option<String>,
    /// The storage of the workspace that the dashboard creates on an empty site.
    pub first_storage: Option<String>,
    /// TLS, and who may read metrics.
    pub settings: Settings,
}

/// The HTTP port, which is closed without this table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct FileHttp {
    /// `HOST:PORT` for browsers and [monitoring](docs/admin/monitoring.md). Required.
    listen: Spanned<String>,
    /// A second port without TLS, for programs on this host: `127.0.0.1:PORT`. Default: none.
    plain_listen: Option<Spanned<String>>,
    /// A directory that all nodes share. The workspace that "New job" creates on an empty site has
    /// it as its storage. Default: none.
    first_storage: Option<String>,
    /// Whether the HTTP port uses [TLS](docs/admin/certificates.md#tls-on-the-http-port). Default:
    /// enabled, except on a loopback address.
    tls: Option<Spanned<bool>>,
    /// Your own certificate for the port, in PEM format. Default: one from the installation's CA.
    certificate: Option<Spanned<PathBuf>>,
    /// The private key of `certificate`, in PEM format.
    key: Option<Spanned<PathBuf>>,
    /// Token that clients on other hosts must send to read metrics. Default: none.
    metrics_token: Option<Spanned<Token>>,
    /// Whether anyone can read metrics without a token. Default: false.
    open_metrics: Option<Spanned<bool>>,
}

/// Checks the table. `base`: what paths are relative to.
pub(super) fn check(
    file: Option<&Spanned<FileHttp>>,
    base: &Path,
    at: &dyn Fn(usize, String) -> ConfigError,
) -> Result<Option<HttpConfig>, ConfigError> {
    let Some(file) = file.map(Spanned::get_ref) else {
        return Ok(None);
    };
    let address = |key: &str, address: &Spanned<String>| {
        check_address(address.get_ref())
            .map_err(|problem| at(address.span().start, format!("http.{key}: {problem}")))?;
        Ok(address.get_ref().clone())
    };
    let listen = address("listen", &file.listen)?;
    let plain_listen = match &file.plain_listen {
        None => None,
        Some(plain) => Some((address("plain_listen", plain)?, plain.span().start)),
    };
    if let Some((plain, place)) = &plain_listen
        && !is_loopback(plain)
    {
        let text = "http.plain_listen: must be a loopback address, such as 127.0.0.1:8080; other hosts connect to http.listen";
        return Err(at(*place, text.to_owned()));
    }
    let path =
        |path: &Option<Spanned<PathBuf>>| path.as_ref().map(|path| base.join(path.get_ref()));
    let settings = Settings {
        tls: file.tls.as_ref().map(|tls| *tls.get_ref()),
        certificate: path(&file.certificate),
        key: path(&file.key),
        metrics_token: file.metrics_token.clone().map(Spanned::into_inner),
        open_metrics: file.open_metrics.clone().is_some_and(Spanned::into_inner),
    };
    if let Some((key, problem)) = settings.mistakes().into_iter().next() {
        let place = match key {
            "certificate" => file.certificate.as_ref().map(Spanned::span),
            "key" => file.key.as_ref().map(Spanned::span),
            "tls" => file.tls.as_ref().map(Spanned::span),
            "metrics_token" => file.metrics_token.as_ref().map(Spanned::span),
            _ => file.open_metrics.as_ref().map(Spanned::span),
        };
        let place = place.map_or(0, |span| span.start);
        return Err(at(place, format!("http.{key}: {problem}")));
    }
    Ok(Some(HttpConfig {
        listen,
        plain_listen: plain_listen.map(|(plain, _)| plain),
        first_storage: file.first_storage.clone(),
        settings,
    }))
}

/// Whether only this host reaches `HOST:PORT`.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_loopback())
}
