//! The table `[http]` of `agent.toml`: the port for monitoring.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use trainyard_runtime::daemon::web::{Settings, Token};

use super::error::{ConfigError, value};

/// The port for monitoring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpPort {
    /// Where it listens.
    pub listen: SocketAddr,
    /// TLS, and who may read metrics.
    pub settings: Settings,
}

/// The HTTP port for monitoring, which is closed without this table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpSettings {
    /// `ADDRESS:PORT`. Required.
    pub listen: String,
    /// Whether the HTTP port uses [TLS](docs/admin/certificates.md#tls-on-the-http-port). Default:
    /// enabled, except on a loopback address.
    pub tls: Option<bool>,
    /// Your own certificate for the port, in PEM format. Default: one from the installation's CA.
    pub certificate: Option<PathBuf>,
    /// The private key of `certificate`, in PEM format.
    pub key: Option<PathBuf>,
    /// Token that clients on other hosts must send to read metrics. Default: none.
    pub metrics_token: Option<Token>,
    /// Whether anyone can read metrics without a token. Default: false.
    #[serde(default)]
    pub open_metrics: bool,
}

impl HttpSettings {
    /// Makes relative paths relative to a directory.
    pub(super) fn place(&mut self, base: &Path) {
        for path in [&mut self.certificate, &mut self.key].into_iter().flatten() {
            *path = base.join(&*path);
        }
    }

    fn settings(&self) -> Settings {
        Settings {
            tls: self.tls,
            certificate: self.certificate.clone(),
            key: self.key.clone(),
            metrics_token: self.metrics_token.clone(),
            open_metrics: self.open_metrics,
        }
    }

    /// Everything that is wrong.
    pub(super) fn mistakes(&self) -> Vec<ConfigError> {
        let wrong = self.settings().mistakes().into_iter();
        let wrong = wrong.map(|(key, problem)| match key {
            "certificate" => value("http.certificate", problem),
            "key" => value("http.key", problem),
            "tls" => value("http.tls", problem),
            "metrics_token" => value("http.metrics_token", problem),
            _ => value("http.open_metrics", problem),
        });
        wrong.chain(self.port().err()).collect()
    }

    /// The port.
    pub(super) fn port(&self) -> Result<HttpPort, ConfigError> {
        let listen = self.listen.parse().map_err(|_| {
            let problem = format!(
                "{:?} is not ADDRESS:PORT, such as 127.0.0.1:7423",
                self.listen
            );
            value("http.listen", problem)
        })?;
        Ok(HttpPort {
            listen,
            settings: self.settings(),
        })
    }
}
