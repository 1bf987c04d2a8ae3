//! Finds the schedulers, the credentials and the user's defaults. All command-line clients use this
//! one search order: flags, environment variables, the user's configuration, that of
//! `trainyard dev`, and that of the host. A job without a configuration uses its own credential.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use toml::Table;

use super::config::{ClientConfig, ConfigFile, DEFAULT_TIMEOUT, parse_toml};
use super::config_error::ConfigError;
use super::credentials::{ApiToken, Credentials};
use super::local::{self, AgentCredential};
use super::{renewal, site_file};

/// The client configuration of `trainyard dev`, relative to its data directory.
const DEV_CONFIG: &str = "clients/admin/config.toml";
/// The client configuration of a private site, relative to its data directory.
pub const PRIVATE_CONFIG: &str = "config.toml";
/// The file of `trainyard config set`, next to the client configuration.
pub const DEFAULTS_FILE: &str = "defaults.toml";

/// What takes precedence over the configuration file.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// Another configuration file.
    pub config: Option<PathBuf>,
    /// `HOST:PORT` of the schedulers.
    pub servers: Vec<String>,
    /// The directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub tls_dir: Option<PathBuf>,
}

/// How to connect.
#[derive(Debug)]
pub struct Discovered {
    /// The schedulers and the credentials.
    pub config: ClientConfig,
    /// The directory of `ca.pem`. `None` if the host's agent provides the credentials.
    pub tls_dir: Option<PathBuf>,
    /// Whether the client identifies itself with the certificate in that directory.
    pub uses_certificate: bool,
    /// The configuration file, if it named the schedulers.
    pub named_by: Option<PathBuf>,
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

impl Overrides {
    /// Reads the overrides from environment variables, for a client that has no such flags.
    #[must_use]
    pub fn of_environment() -> Self {
        let servers = variable("TRAINYARD_SERVERS").unwrap_or_default();
        Self {
            config: variable("TRAINYARD_CONFIG").map(PathBuf::from),
            servers: super::split(&servers.to_string_lossy()),
            tls_dir: variable("TRAINYARD_TLS_DIR").map(PathBuf::from),
        }
    }

    /// Fills in what is missing, and loads the credentials. Blocks if it must ask the host's agent.
    pub fn discover(self) -> Result<Discovered, ConfigError> {
        let job_socket = local::job_socket().filter(|_| !self.has_own_file());
        let (mut servers, mut tls_dir) = (self.servers, self.tls_dir);
        let mut token = ApiToken::of_environment();
        let mut named_by = None;
        if servers.is_empty() || tls_dir.is_none() {
            let needs_credentials = token.is_none() && tls_dir.is_none();
            if let Some(socket) = job_socket.filter(|_| needs_credentials) {
                return through_agent(&socket, servers);
            }
            let path = self.config.map_or_else(existing_config, Ok)?;
            let file = ConfigFile::load(&path)?;
            let has_token = file.token.is_some() || file.token_file.is_some();
            let socket = file.sign_in_socket.as_ref();
            if let Some(socket) = socket.filter(|_| needs_credentials && !has_token) {
                return through_agent(socket, servers);
            }
            if servers.is_empty() {
                servers.clone_from(&file.servers);
                named_by = Some(path);
            }
            if tls_dir.is_none() {
                token = file.token()?;
                tls_dir = Some(file.tls_dir);
            }
        }
        let tls_dir = tls_dir.unwrap_or_else(|| PathBuf::from("."));
        let uses_certificate = token.is_none();
        let credentials = match Credentials::load(&tls_dir, token) {
            Err(error) if uses_certificate => {
                let renewed = renewal::renew_expired(&tls_dir, &servers).ok_or(error)?;
                renewed.map_err(|error| ConfigError::Content {
                    path: tls_dir.join("cert.pem"),
                    what: format!("it has expired and was not renewed: {error}"),
                })?;
                Credentials::load(&tls_dir, None)
            }
            loaded => loaded,
        };
        Ok(Discovered {
            uses_certificate,
            config: ClientConfig {
                servers,
                credentials: credentials?,
                timeout: DEFAULT_TIMEOUT,
            },
            tls_dir: Some(tls_dir),
            named_by,
        })
    }

    fn has_own_file(&self) -> bool {
        self.config.is_some()
            || variable("TRAINYARD_CONFIG").is_some()
            || ConfigFile::default_path().is_some_and(|path| path.exists())
    }
}

/// Connects as the user or job that the agent of this host identifies. Without `servers`, to the
/// schedulers that the agent knows.
pub fn through_agent(socket: &Path, servers: Vec<String>) -> Result<Discovered, ConfigError> {
    let credential = AgentCredential::get(socket)?;
    let config = ClientConfig {
        servers: if servers.is_empty() {
            credential.servers.clone()
        } else {
            servers
        },
        credentials: Credentials::Agent(credential),
        timeout: DEFAULT_TIMEOUT,
    };
    Ok(Discovered {
        config,
        tls_dir: None,
        uses_certificate: false,
        named_by: None,
    })
}

/// The default data directory of `trainyard dev`. For root it is one that other users may pass
/// through, since tasks do not run as root.
#[must_use]
pub fn dev_data() -> Option<PathBuf> {
    if nix::unistd::geteuid().is_root() {
        return Some(PathBuf::from("/var/lib/trainyard-dev"));
    }
    let base = variable("XDG_DATA_HOME").map(PathBuf::from);
    let base = base.or_else(|| Some(Path::new(&variable("HOME")?).join(".local/share")));
    Some(base?.join("trainyard/dev"))
}

/// The default data directory of `trainyard private`.
#[must_use]
pub fn private_data() -> Option<PathBuf> {
    let dev = dev_data().filter(|_| !nix::unistd::geteuid().is_root())?;
    Some(dev.with_file_name("private"))
}

/// The client configuration to use without `--config`: the user's own or, if they have none, that
/// of `trainyard dev` or of their private site. It may not exist.
#[must_use]
pub fn config_path() -> Option<PathBuf> {
    let own = ConfigFile::default_path();
    let is_missing = |path: &PathBuf| matches!(path.try_exists(), Ok(false));
    if variable("TRAINYARD_CONFIG").is_some() || !own.as_ref().is_none_or(is_missing) {
        return own;
    }
    // Users who name their schedulers in the environment keep their defaults next to the missing
    // file.
    if variable("TRAINYARD_SERVERS").is_some() {
        return own;
    }
    let dev = dev_data().map(|data| data.join(DEV_CONFIG));
    let private = private_data().map(|data| data.join(PRIVATE_CONFIG));
    dev.into_iter()
        .chain(private)
        .find(|path| path.exists())
        .or(own)
}

/// The host's configuration, if it is enough to sign in: a scheduler's host has no agent to
/// identify the user.
fn host_config() -> Option<PathBuf> {
    let path = Path::new(site_file::DIR).join(site_file::FILE);
    let is_usable = path.exists()
        && (ApiToken::of_environment().is_some()
            || !ConfigFile::load(&path).is_ok_and(|file| file.sign_in_socket.is_none()));
    is_usable.then_some(path)
}

fn existing_config() -> Result<PathBuf, ConfigError> {
    let path = config_path();
    let found = path.clone().filter(|path| path.exists());
    found.or_else(host_config).ok_or_else(|| {
        let place = path.map(|path| format!("{} does not exist. ", path.display()));
        ConfigError::NotFound(place.unwrap_or_default())
    })
}

/// Reads a [`DEFAULTS_FILE`]. One that does not exist is empty.
pub fn read_defaults(path: &Path) -> Result<Table, ConfigError> {
    let failed = |what: String| ConfigError::Content {
        path: path.to_owned(),
        what,
    };
    match crate::text_file::open(path) {
        Ok(text) => parse_toml(&text).map_err(failed),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Table::new())
        }
        Err(error) => Err(failed(error.to_string())),
    }
}
