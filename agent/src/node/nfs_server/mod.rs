//! Managed file servers: directories on this node that nfs-ganesha exports to the nodes of a
//! workspace's clusters.
//!
//! One server per node serves all exports, under the paths `/UUID`. The server outlives the agent,
//! which reattaches to it, and is restarted with a growing delay when it dies. It reloads changed
//! exports without disturbing the others. The last desired state is on disk, so after a reboot the
//! exports are available before the agent has a session.
//!
//! ```text
//! DATA/file-servers/UUID   a directory that the agent created for a file server; never removed
//! DATA/nfs/                the server's configuration, log and recovery state; desired exports; export IDs
//! ```
//!
//! This module must never remove or change the contents of a directory, and never export a
//! directory outside the configured roots.

mod config;
mod directory;
mod reconciler;
mod server;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use trainyard_proto::v1::Export;
use trainyard_runtime::daemon::spawn;

use crate::node::host::Host;
use crate::os::user::Credentials;

pub(crate) use directory::DirectoryRequest;

/// Where nfs-ganesha is looked for.
const PROGRAMS: [&str; 3] = [
    "/usr/bin/ganesha.nfsd",
    "/usr/sbin/ganesha.nfsd",
    "/usr/local/bin/ganesha.nfsd",
];

/// What the node allows.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Whether this node may export directories.
    pub enabled: bool,
    /// Address to listen on; `None`: all.
    pub bind: Option<IpAddr>,
    /// TCP port; `None`: that of the existing exports, or the default.
    pub port: Option<u16>,
    /// Directories below which others may be exported, besides the agent's own.
    pub roots: Vec<PathBuf>,
}

/// Keeps the exports. Dropping it leaves the server running.
#[derive(Debug)]
pub struct Exports {
    wanted: watch::Sender<Vec<Export>>,
    reconciler: JoinHandle<()>,
}

impl Exports {
    /// Adopts the server of the previous agent. Must be called within the runtime.
    #[must_use]
    pub fn start(host: &Arc<Host>, settings: Settings) -> Exports {
        let last = reconciler::last_wanted(&host.dirs.nfs());
        let wanted = watch::Sender::new(last);
        let reconciler =
            reconciler::Reconciler::new(Arc::clone(host), settings, wanted.subscribe());
        Exports {
            wanted,
            reconciler: spawn::spawn(reconciler.run()),
        }
    }

    /// Says what the newest view wants.
    pub fn tell(&self, exports: &[Export]) {
        self.wanted.send_if_modified(|wanted| {
            if wanted == exports {
                return false;
            }
            *wanted = exports.to_vec();
            true
        });
    }
}

impl Drop for Exports {
    fn drop(&mut self) {
        self.reconciler.abort();
    }
}

/// The program of the NFS server, where this host and agent can run it: it needs root.
#[must_use]
pub fn find_program() -> Option<PathBuf> {
    let found = PROGRAMS.iter().map(Path::new).find(|path| path.exists());
    found
        .filter(|_| Credentials::own().is_root())
        .map(Path::to_owned)
}
