//! Connects to servers outside the installation, directly or through the HTTP proxy that a setting
//! names.
//!
//! `https_proxy` and its relatives are never read: hosts set them for other programs, such as
//! container runtimes. The proxy's password must never appear in an error.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tokio::net::TcpStream;
use tower::Service;

use super::outbound::root_cause;

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<TokioIo<TcpStream>>> + Send>>;

/// The value of a `proxy` setting: `http://[USER:PASSWORD@]HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Proxy {
    address: Uri,
    authorization: Option<HeaderValue>,
}

impl TryFrom<String> for Proxy {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text)
            .ok_or("write the proxy as http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
    }
}

/// Its address, without the password.
impl std::fmt::Display for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

impl Proxy {
    fn parse(text: &str) -> Option<Self> {
        let rest = text.strip_prefix("http://")?;
        let (account, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let address: Uri = format!("http://{address}").parse().ok()?;
        let has_path = address.path() != "/" || address.query().is_some();
        if has_path || address.host()?.is_empty() || address.port_u16()? == 0 {
            return None;
        }
        let mut authorization = None;
        if !account.is_empty() {
            account.find(':')?;
            let pair = STANDARD.encode(percent_decode_str(account).collect::<Vec<u8>>());
            let value = HeaderValue::from_str(&format!("Basic {pair}")).ok()?;
            authorization.insert(value).set_sensitive(true);
        }
        Some(Self {
            address,
            authorization,
        })
    }

    fn tunnel(&self, mut to: Uri) -> Connecting {
        // The library assumes port 443.
        if to.scheme_str() == Some("http") && to.port().is_none() {
            let with_port = format!("http://{}:80", to.host().unwrap_or_default());
            to = with_port.parse().unwrap_or(to);
        }
        let mut tunnel = Tunnel::new(self.address.clone(), tcp());
        if let Some(value) = &self.authorization {
            tunnel = tunnel.with_auth(value.clone());
        }
        let context = format!("no connection through the proxy {}: ", self.address);
        explained(context, tunnel.call(to))
    }
}

/// Opens TCP connections for a gRPC client, and routes an HTTP client in the same way.
/// The default uses no proxy.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    proxy: Option<Proxy>,
    direct_hosts: Vec<String>,
}

impl Connector {
    /// Uses `proxy` for all hosts except `direct_hosts` and loopback addresses, which would mean
    /// another host at the proxy.
    pub fn new(proxy: Option<&Proxy>, direct_hosts: &[String]) -> Self {
        Self {
            proxy: proxy.cloned(),
            direct_hosts: direct_hosts.to_vec(),
        }
    }

    /// The proxy for this destination, if there is one.
    pub fn proxy_for(&self, to: &Uri) -> Option<&Proxy> {
        let host = to.host()?;
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let address = address.map(|address| address.to_canonical());
        let mut direct = (self.direct_hosts.iter().map(String::as_str)).chain(["localhost"]);
        let is_direct = direct.any(|name| name.eq_ignore_ascii_case(host))
            || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified());
        self.proxy.as_ref().filter(|_| !is_direct)
    }

    /// Lets an HTTP client use the proxy.
    pub fn route(&self, client: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
        let Some(proxy) = &self.proxy else {
            return client;
        };
        let own = self.clone();
        let chosen = reqwest::Proxy::custom(move |to| {
            Some(own.proxy_for(&to.as_str().parse().ok()?)?.to_string())
        });
        client.proxy(match &proxy.authorization {
            Some(value) => chosen.custom_http_auth(value.clone()),
            None => chosen,
        })
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Connecting;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Connecting {
        match self.proxy_for(&to) {
            Some(proxy) => proxy.tunnel(to),
            None => explained(String::new(), tcp().call(to)),
        }
    }
}

fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp
}

fn explained<E: Error + 'static>(
    context: String,
    connecting: impl Future<Output = Result<TokioIo<TcpStream>, E>> + Send + 'static,
) -> Connecting {
    Box::pin(async move {
        let result = connecting.await;
        result.map_err(|error| io::Error::other(format!("{context}{}", root_cause(&error))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_has_a_host_and_a_port_and_hides_its_password() {
        let proxy = Proxy::parse("http://me:a%2Fb@c@proxy.example:3128/").unwrap();
        let pair = STANDARD.encode("me:a/b@c");
        assert_eq!(
            proxy.authorization.as_ref().unwrap(),
            &format!("Basic {pair}")
        );
        let shown = format!("{proxy:?}");
        assert!(!shown.contains(&pair) && !shown.contains('@'), "{shown}");
        for wrong in [
            "",
            "p:1",
            "socks5://p:1",
            "https://p:1",
            "http://p",
            "http://:1",
            "http://p:1/a.pac",
            "http://me@p:1",
        ] {
            assert_eq!(Proxy::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn loopback_and_listed_hosts_are_reached_directly() {
        let proxy = Proxy::parse("http://proxy.example:3128");
        let connector = Connector::new(proxy.as_ref(), &["Chat.example".to_owned()]);
        let is_direct = |host: &str| {
            let uri = format!("http://{host}:81/").parse().unwrap();
            connector.proxy_for(&uri).is_none()
        };
        for host in [
            "chat.example",
            "localhost",
            "127.0.0.2",
            "[::1]",
            "[::ffff:7f00:1]",
        ] {
            assert!(is_direct(host), "{host}");
        }
        assert!(!is_direct("other.chat.example") && !is_direct("192.0.2.1"));
    }
}
