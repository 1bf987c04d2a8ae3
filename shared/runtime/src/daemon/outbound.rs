//! Builds every HTTP client for servers outside the installation, with the certificates of
//! [`super::trust`]. A client follows no redirect and uses no proxy unless its caller adds them.

use std::error::Error;
use std::{env, io};

use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, NoProxy, Proxy};
use rustls_pki_types::CertificateDer;
use tokio_rustls::rustls::ClientConfig;

use super::trust::Verifier;

/// A client that also trusts `extra_roots`.
///
/// # Errors
/// The cryptography supports no safe version of TLS.
pub fn client(extra_roots: &[CertificateDer<'static>]) -> io::Result<ClientBuilder> {
    let tls = ClientConfig::builder_with_provider(crate::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Verifier::new(extra_roots))
        .with_no_client_auth();
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent("trainyard")
        .redirect(Policy::none())
        .referer(false)
        .no_proxy())
}

/// A client for an agent, which uses the proxies in its environment as its container runtime does.
///
/// # Errors
/// As for [`client`], or a proxy is not a URL.
pub fn client_of_agent() -> io::Result<ClientBuilder> {
    let mut builder = client(&[])?;
    let direct = direct_hosts(&variable("NO_PROXY").unwrap_or_default());
    let http = variable("HTTP_PROXY").map(Proxy::http);
    for proxy in http
        .into_iter()
        .chain(variable("HTTPS_PROXY").map(Proxy::https))
    {
        // The error would repeat the URL, which can contain a password.
        let wrong = |_| io::Error::other("the agent's HTTP_PROXY or HTTPS_PROXY is not a URL");
        let proxy = proxy.map_err(wrong)?;
        builder = builder.proxy(proxy.no_proxy(NoProxy::from_string(&direct)));
    }
    Ok(builder)
}

/// The innermost cause of an error. The outer errors of HTTP libraries say little, and may contain
/// a secret URL.
pub fn root_cause<'e>(mut cause: &'e (dyn Error + 'static)) -> &'e (dyn Error + 'static) {
    loop {
        let inner = cause
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        match inner.map(|inner| inner as _).or_else(|| cause.source()) {
            Some(inner) => cause = inner,
            None => return cause,
        }
    }
}

fn variable(name: &str) -> Option<String> {
    let values = [name.to_owned(), name.to_lowercase()].map(env::var);
    values.into_iter().flatten().find(|value| !value.is_empty())
}

/// The hosts that are reached without a proxy. reqwest knows neither `*.DOMAIN` nor `HOST:PORT`.
fn direct_hosts(listed: &str) -> String {
    let hosts = listed.split(',').map(|host| {
        let host = host.trim();
        let host = host.strip_prefix("*.").unwrap_or(host);
        match host.split_once(':') {
            Some((name, port)) if port.parse::<u16>().is_ok() => name,
            _ => host,
        }
    });
    let loopback = ["localhost", "127.0.0.0/8", "::1"];
    hosts.chain(loopback).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_itself_is_never_reached_through_a_proxy() {
        assert_eq!(
            direct_hosts("*.lab.example, s3:9000,fd00::1,10.0.0.0/8"),
            "lab.example,s3,fd00::1,10.0.0.0/8,localhost,127.0.0.0/8,::1"
        );
    }
}
