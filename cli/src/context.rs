//! What one invocation of the command needs: its connection and its output. It must never connect
//! before a command asks for the connection, so that `completion` and usage errors need no
//! scheduler.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::OnceLock;

use trainyard_runtime::client::Client;
use trainyard_runtime::client::discovery::Overrides;

use crate::api::Api;
use crate::args::{GlobalArgs, OutputFlag};
use crate::error::Error;
use crate::output::Output;
use crate::output::console::note;

/// The fallback for a terminal that reports no width.
const USUAL_WIDTH: usize = 80;

pub(crate) struct Context {
    global: GlobalArgs,
    /// The client certificate's directory, and the schedulers that it was used with.
    certificate: OnceLock<(PathBuf, Vec<String>)>,
    /// The first client, and the directory of its `ca.pem`.
    client: OnceLock<(Client, PathBuf)>,
    /// The configuration file that named the schedulers, and their addresses.
    named: OnceLock<(PathBuf, Vec<String>)>,
}

impl Context {
    pub(crate) fn new(global: GlobalArgs) -> Self {
        Self {
            global,
            certificate: OnceLock::new(),
            client: OnceLock::new(),
            named: OnceLock::new(),
        }
    }

    pub(crate) fn global(&self) -> &GlobalArgs {
        &self.global
    }

    /// Where results go.
    pub(crate) fn output(&self) -> Output {
        Output::new(self.global.output.format())
    }

    /// Whether the user has asked for all columns and rows.
    pub(crate) fn is_wide(&self) -> bool {
        self.global.output == OutputFlag::Wide
    }

    /// The width to fit tables to. `None` for wide output or if stdout is not a terminal.
    pub(crate) fn width(&self) -> Option<usize> {
        let is_fitted = self.global.output == OutputFlag::Table && std::io::stdout().is_terminal();
        let size = is_fitted.then(terminal_size::terminal_size)?;
        Some(size.map_or(USUAL_WIDTH, |(width, _)| width.0.into()))
    }

    /// Finds servers and credentials (flags, then environment, then configuration file) and makes a
    /// client of them. Fails with the way out when one of them is missing. Connects at the first
    /// call only.
    pub(crate) fn api(&self) -> Result<Api, Error> {
        let overrides = Overrides {
            config: self.global.config.clone(),
            servers: self.global.servers.clone(),
            tls_dir: self.global.tls_dir.clone(),
        };
        let found = overrides.discover().map_err(Error::failure)?;
        let servers = found.config.servers.clone();
        let client = Client::new(found.config).map_err(Error::failure)?;
        crate::api::clock::follow(&client);
        client.wait_through_outages(|text| note(&format!("trainyard: {text}")));
        if let Some(path) = found.named_by {
            client.follow_config(&path);
            let _ = self.named.set((path, servers.clone()));
        }
        if let Some(tls_dir) = found.tls_dir {
            if found.uses_certificate {
                let _ = self.certificate.set((tls_dir.clone(), servers));
            }
            let _ = self.client.set((client.clone(), tls_dir));
        }
        Ok(Api::new(client))
    }

    /// The client that was used first, and the directory of its `ca.pem`; none if nothing was
    /// called.
    pub(crate) fn client(&self) -> Option<&(Client, PathBuf)> {
        self.client.get()
    }

    /// The configuration file that named the schedulers, and their addresses. `None` if flags named
    /// them or no client was created.
    pub(crate) fn named_by_file(&self) -> Option<&(PathBuf, Vec<String>)> {
        self.named.get()
    }

    /// The client certificate's directory, and the schedulers that it was used with. `None` with an
    /// API token or if no client was created.
    pub(crate) fn certificate(&self) -> Option<&(PathBuf, Vec<String>)> {
        self.certificate.get()
    }
}
