//! What one invocation of the command needs: its connection and its output. It must never connect before a command asks for the
//! connection, so that `completion` and usage errors need no scheduler.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use trainyard_shared::client::local::{self, AgentCredential};
use trainyard_shared::client::site_file;
use trainyard_shared::client::{
    ApiToken, Client, ClientConfig, ConfigFile, Credentials, DEFAULT_TIMEOUT,
};

use crate::api::Api;
use crate::args::{GlobalArgs, OutputFlag, dev_site};
use crate::error::Error;
use crate::output::Output;

/// Characters of a line where the terminal does not say.
const USUAL_WIDTH: usize = 80;

/// See the head of this file.
pub(crate) struct Context {
    global: GlobalArgs,
    /// Where the certificate lies that was shown, and to whom.
    certificate: OnceLock<(PathBuf, Vec<String>)>,
    /// What has called them, and the directory of its `ca.pem`.
    client: OnceLock<(Client, PathBuf)>,
    /// The configuration file that has named the schedulers, and which.
    named: OnceLock<(PathBuf, Vec<String>)>,
}

impl Context {
    /// From the global flags.
    pub(crate) fn new(global: GlobalArgs) -> Self {
        Self {
            global,
            certificate: OnceLock::new(),
            client: OnceLock::new(),
            named: OnceLock::new(),
        }
    }

    /// The global flags.
    pub(crate) fn global(&self) -> &GlobalArgs {
        &self.global
    }

    /// Where results go.
    pub(crate) fn output(&self) -> Output {
        Output::new(self.global.output.format())
    }

    /// Characters of a line where a person reads tables on a terminal and has not asked for all of them. Programs and files get everything.
    pub(crate) fn width(&self) -> Option<usize> {
        let is_fitted = self.global.output == OutputFlag::Table && std::io::stdout().is_terminal();
        let size = is_fitted.then(terminal_size::terminal_size)?;
        Some(size.map_or(USUAL_WIDTH, |(width, _)| width.0.into()))
    }

    /// Finds servers and credentials (flags, then environment, then configuration file) and makes a client of them. Fails
    /// with the way out when one of them is missing. Connects at the first call only.
    pub(crate) fn api(&self) -> Result<Api, Error> {
        let mut servers = self.global.servers.clone();
        let mut tls_dir = self.global.tls_dir.clone();
        let mut token = ApiToken::of_environment();
        if servers.is_empty() || tls_dir.is_none() {
            let needs_credentials = token.is_none() && tls_dir.is_none();
            if let Some(socket) = self.job_socket().filter(|_| needs_credentials) {
                return through_agent(&socket, servers);
            }
            let (path, file) = self.config_file()?;
            let has_token = file.token.is_some() || file.token_file.is_some();
            let socket = file.sign_in_socket.as_ref();
            if let Some(socket) = socket.filter(|_| needs_credentials && !has_token) {
                return through_agent(socket, servers);
            }
            if servers.is_empty() {
                servers.clone_from(&file.servers);
                let _ = self.named.set((path, servers.clone()));
            }
            if tls_dir.is_none() {
                token = file
                    .token()
                    .map_err(|error| Error::failure(error.to_string()))?;
                tls_dir = Some(file.tls_dir);
            }
        }
        let tls_dir = tls_dir.unwrap_or_else(|| PathBuf::from("."));
        if token.is_none() {
            let _ = self.certificate.set((tls_dir.clone(), servers.clone()));
        }
        let credentials = Credentials::load(&tls_dir, token)
            .map_err(|error| Error::failure(error.to_string()))?;
        let config = ClientConfig {
            servers,
            credentials,
            timeout: DEFAULT_TIMEOUT,
        };
        let client = Client::new(config).map_err(|error| Error::failure(error.to_string()))?;
        crate::api::clock::follow(&client);
        let _ = self.client.set((client.clone(), tls_dir));
        Ok(Api::new(client))
    }

    /// The client that was used first, and the directory of its `ca.pem`; none if nothing was called.
    pub(crate) fn client(&self) -> Option<&(Client, PathBuf)> {
        self.client.get()
    }

    /// The configuration file that has named the schedulers, and which; none if flags did, or nothing was called.
    pub(crate) fn named_by_file(&self) -> Option<&(PathBuf, Vec<String>)> {
        self.named.get()
    }

    /// Where the certificate lies with which schedulers were called, and which; none if that was an API token, or nothing was called.
    pub(crate) fn certificate(&self) -> Option<&(PathBuf, Vec<String>)> {
        self.certificate.get()
    }

    /// The socket of the job that this process belongs to, unless the user has a configuration of their own.
    fn job_socket(&self) -> Option<PathBuf> {
        let socket = local::job_socket()?;
        let is_named = self.global.config.is_some()
            || std::env::var_os("TRAINYARD_CONFIG").is_some_and(|it| !it.is_empty());
        let has_own = is_named || ConfigFile::default_path().is_some_and(|path| path.exists());
        (!has_own).then_some(socket)
    }

    fn config_file(&self) -> Result<(PathBuf, ConfigFile), Error> {
        let path = match &self.global.config {
            Some(path) => path.clone(),
            None => known_path()?,
        };
        let file = ConfigFile::load(&path).map_err(|error| Error::failure(error.to_string()))?;
        Ok((path, file))
    }
}

/// Connects as the user or job that the agent of this host identifies. Without `servers`, to the schedulers that the agent knows.
fn through_agent(socket: &Path, servers: Vec<String>) -> Result<Api, Error> {
    let credential =
        AgentCredential::get(socket).map_err(|error| Error::failure(error.to_string()))?;
    let config = ClientConfig {
        servers: match servers.is_empty() {
            true => credential.servers.clone(),
            false => servers,
        },
        credentials: Credentials::Agent(credential),
        timeout: DEFAULT_TIMEOUT,
    };
    let client = Client::new(config).map_err(|error| Error::failure(error.to_string()))?;
    crate::api::clock::follow(&client);
    Ok(Api::new(client))
}

/// The host's configuration, if it is enough to sign in: a scheduler's host has no agent to identify the user.
fn site_path() -> Option<PathBuf> {
    let path = Path::new(site_file::DIR).join(site_file::FILE);
    let is_usable = path.exists()
        && (ApiToken::of_environment().is_some()
            || !ConfigFile::load(&path).is_ok_and(|file| file.sign_in_socket.is_none()));
    is_usable.then_some(path)
}

/// The default configuration file, if it is there.
fn known_path() -> Result<PathBuf, Error> {
    let path = dev_site::config_path();
    if let Some(path) = path.as_ref().filter(|path| path.exists()) {
        return Ok(path.clone());
    }
    if let Some(path) = site_path() {
        return Ok(path);
    }
    let place = path.map_or_else(String::new, |path| {
        format!("{} does not exist. ", path.display())
    });
    Err(Error::failure(format!(
        "no client configuration was found: {place}Run the `trainyard login` line from your administrator, pass `--config FILE` \
         (or set TRAINYARD_CONFIG) with a file created by `trainyard-scheduler init`, or try Trainyard locally with `trainyard dev`"
    )))
}
