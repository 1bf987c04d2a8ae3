//! Client configuration: the schedulers' addresses and the client's credentials.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use trainyard_shared::text::lookalikes;

use super::config_error::ConfigError;
use super::credentials::{ApiToken, Credentials, check_private};
use super::local::AgentCredential;

/// How long a call is retried by default.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a [`Client`](super::Client).
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// `HOST:PORT` of the schedulers, in any order. At least one.
    pub servers: Vec<String>,
    /// How the client authenticates.
    pub credentials: Credentials,
    /// How long a call is retried. Default: [`DEFAULT_TIMEOUT`].
    pub timeout: Duration,
}

/// The client's TOML configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// `HOST:PORT` of the schedulers, in any order.
    pub servers: Vec<String>,
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`. With an API token, only `ca.pem` is
    /// needed, and the default is the configuration's directory. A relative path starts in that
    /// directory.
    #[serde(default)]
    pub tls_dir: PathBuf,
    /// An API token, in place of a certificate.
    pub token: Option<ApiToken>,
    /// A file that contains the API token. Resolved like `tls_dir`.
    pub token_file: Option<PathBuf>,
    /// The socket of this host's agent, which identifies the user if there is no API token.
    /// Resolved like `tls_dir`.
    pub sign_in_socket: Option<PathBuf>,
    /// Why `servers` is empty, as between the allocations of a private site.
    pub unavailable: Option<String>,
}

/// Checks that `address` is `HOST:PORT`.
pub fn check_address(address: &str) -> Result<(), ConfigError> {
    let bad = || ConfigError::Address(address.to_owned());
    let authority: http::uri::Authority = address.parse().map_err(|_| bad())?;
    let well_formed = !authority.host().is_empty()
        && authority.port_u16().is_some_and(|port| port != 0)
        && !address.contains('@');
    if well_formed { Ok(()) } else { Err(bad()) }
}

impl ConfigFile {
    /// `$TRAINYARD_CONFIG`, or else `trainyard/config.toml` in `$XDG_CONFIG_HOME` or `~/.config`.
    /// `None` without a home directory.
    #[must_use]
    pub fn default_path() -> Option<PathBuf> {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        if let Some(path) = set("TRAINYARD_CONFIG") {
            return Some(path.into());
        }
        let folder = match set("XDG_CONFIG_HOME") {
            Some(folder) => PathBuf::from(folder),
            None => Path::new(&set("HOME")?).join(".config"),
        };
        Some(folder.join("trainyard/config.toml"))
    }

    /// Reads the file and checks it.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = crate::text_file::open(path).map_err(|error| ConfigError::Read {
            path: path.to_owned(),
            error,
        })?;
        let content = |what: String| ConfigError::Content {
            path: path.to_owned(),
            what,
        };
        let mut file: Self = parse_toml(&text).map_err(content)?;
        if file.servers.is_empty() {
            let unexplained = || content(ConfigError::NoServers.to_string());
            return Err(file
                .unavailable
                .map_or_else(unexplained, ConfigError::Unavailable));
        }
        for server in &file.servers {
            check_address(server).map_err(|error| content(format!("servers: {error}")))?;
        }
        let has_token = match (&file.token, &file.token_file) {
            (Some(_), Some(_)) => {
                let what = "token and token_file are both set; keep only one of them";
                return Err(content(what.to_owned()));
            }
            (Some(_), None) => {
                check_private(path)?;
                true
            }
            (None, named) => named.is_some() || ApiToken::of_environment().is_some(),
        };
        if !has_token && file.sign_in_socket.is_none() && file.tls_dir.as_os_str().is_empty() {
            let what = "tls_dir is missing: set it to the directory with this client's ca.pem, cert.pem and key.pem, or provide an API token \
                with token or token_file";
            return Err(content(what.to_owned()));
        }
        if let Some(folder) = path.parent() {
            file.tls_dir = folder.join(&file.tls_dir);
            file.token_file = file.token_file.map(|file| folder.join(file));
            file.sign_in_socket = file.sign_in_socket.map(|file| folder.join(file));
        }
        Ok(file)
    }

    /// The API token. The environment takes precedence over the file.
    pub fn token(&self) -> Result<Option<ApiToken>, ConfigError> {
        match (ApiToken::of_environment(), &self.token_file) {
            (Some(token), _) => Ok(Some(token)),
            (None, Some(path)) => ApiToken::read(path).map(Some),
            (None, None) => Ok(self.token.clone()),
        }
    }

    /// Loads the credentials that the file refers to.
    pub fn client_config(&self) -> Result<ClientConfig, ConfigError> {
        let credentials = match (self.token()?, &self.sign_in_socket) {
            (None, Some(socket)) => Credentials::Agent(AgentCredential::get(socket)?),
            (token, _) => Credentials::load(&self.tls_dir, token)?,
        };
        Ok(ClientConfig {
            servers: self.servers.clone(),
            credentials,
            timeout: DEFAULT_TIMEOUT,
        })
    }
}

/// Parses a file of the client. The error points out a character that only looks right.
pub(super) fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let hint = lookalikes::hint(text, error.span().map_or(0, |span| span.start));
        format!("{}{hint}", error.to_string().trim_end())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for address in ["localhost:1", "10.0.0.4:7070", "[::1]:7070", "a.b:65535"] {
            assert!(check_address(address).is_ok(), "{address}");
        }
        for address in [
            "",
            "host",
            ":7070",
            "host:",
            "host:0",
            "host:65536",
            "http://host:1",
            "user@host:1",
            "::1:7070",
        ] {
            assert!(check_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn a_file_resolves_its_tls_directory_and_reports_errors() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        let load = |text: &str| {
            std::fs::write(&path, text).unwrap();
            ConfigFile::load(&path)
        };
        let file = load("servers = [\"a:1\", \"b:2\"]\ntls_dir = \"tls\"\n").unwrap();
        assert_eq!(file.servers, ["a:1", "b:2"]);
        assert_eq!(file.tls_dir, folder.path().join("tls"));
        assert_eq!(
            load("servers=['a:1']\ntls_dir='/x'").unwrap().tls_dir,
            Path::new("/x")
        );

        for (text, expected) in [
            ("servers = [\"a:1\"]\ntls_dir = \"t\"\nserver = 1", "server"),
            ("servers = []\ntls_dir = \"t\"", "no scheduler"),
            ("servers = [\"a\"]\ntls_dir = \"t\"", "HOST:PORT"),
            ("servers = [\"a:1\"]", "tls_dir"),
            ("servers = ", "line 1"),
        ] {
            let error = load(text).unwrap_err().to_string();
            assert!(error.contains("config.toml"), "{error}");
            assert!(error.contains(expected), "{text:?} gave {error}");
        }
        let mode = |mode| {
            use std::os::unix::fs::PermissionsExt as _;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        mode(0o644);
        let text = "servers = [\"a:1\"]\ntoken = \"ty_secret\"";
        let exposed = load(text).unwrap_err().to_string();
        assert!(exposed.contains("chmod 600"), "{exposed}");
        mode(0o600);
        let file = load(text).unwrap();
        assert_eq!(file.tls_dir, folder.path().join(""));
        assert!(!format!("{file:?}").contains("secret"));
        let missing = file.client_config().unwrap_err().to_string();
        assert!(missing.contains("ca.pem"), "{missing}");
        std::fs::write(folder.path().join("ca.pem"), "x").unwrap();
        let config = file.client_config().unwrap();
        assert!(!format!("{config:?}").contains("secret"), "{config:?}");
        let both = load(&format!("{text}\ntoken_file = \"t\"")).unwrap_err();
        assert!(both.to_string().contains("one of them"), "{both}");

        let error = ConfigFile::load(Path::new("/nowhere/config.toml")).unwrap_err();
        assert!(error.to_string().contains("--config"), "{error}");
    }
}
