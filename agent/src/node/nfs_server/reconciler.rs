//! Reconciles the NFS server with the desired exports, and reports their status.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};
use trainyard_proto::v1::{BatchAiError, Desired, Export, ExportStatus};
use trainyard_runtime::private_dir;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::mount_options::MANAGED_PORT;
use trainyard_shared::text::size;

use super::config::{self, Ids, ServedDirectory};
use super::directory::{DirectoryAnswer, DirectoryRequest};
use super::server::{Files, Server};
use super::{Settings, find_program};
use crate::layout::can_name_a_directory;
use crate::node::host::Host;
use crate::observed::problem::detail;
use crate::os::file::{load_json, replace, replace_json};

/// Time between two checks of the free space.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);
/// Pauses before a server that died is started again.
const RESTART_MIN: Duration = Duration::from_secs(1);
const RESTART_MAX: Duration = Duration::from_secs(60);
/// A server that lived this long has the shortest pause again.
const STABLE: Duration = Duration::from_secs(60);
/// Free space is reported again when it has changed by more than 1/N of the capacity.
const FREE_PART: u64 = 100;

pub(super) struct Reconciler {
    host: Arc<Host>,
    settings: Settings,
    wanted: watch::Receiver<Vec<Export>>,
    files: Files,
    port: u16,
    ids: Ids,
    server: Option<Server>,
    /// When the server was started, or found.
    since: Instant,
    /// Not before this is it started again.
    not_before: Option<Instant>,
    pause: Duration,
    /// Why the server is not running.
    trouble: String,
    statuses: BTreeMap<String, ExportStatus>,
}

impl Reconciler {
    pub(super) fn new(
        host: Arc<Host>,
        settings: Settings,
        wanted: watch::Receiver<Vec<Export>>,
    ) -> Reconciler {
        let files = Files {
            dir: host.dirs.nfs(),
        };
        let ids = load_json(&ids_path(&files.dir)).unwrap_or_default();
        let server = Server::adopt(&files, &host.boot_id);
        if server.is_some() {
            info!("reattached to the running NFS server");
        }
        // Clients may have the existing exports mounted.
        let earlier = std::fs::read_to_string(files.config())
            .ok()
            .filter(|_| !wanted.borrow().is_empty());
        let port = settings
            .port
            .or_else(|| config::port(&earlier?))
            .unwrap_or(MANAGED_PORT);
        let mut reconciler = Reconciler {
            port,
            host,
            settings,
            wanted,
            files,
            ids,
            server,
            since: Instant::now(),
            not_before: None,
            pause: RESTART_MIN,
            trouble: String::new(),
            statuses: BTreeMap::new(),
        };
        // Reports the wanted exports before the first check.
        let wanted = reconciler.wanted.borrow().clone();
        reconciler.statuses = wanted
            .iter()
            .map(|export| (export.uid.clone(), reconciler.status(export)))
            .collect();
        reconciler.show();
        reconciler
    }

    pub(super) async fn run(mut self) {
        let mut address = self.host.new_address.subscribe();
        loop {
            if let Some(new) = &*address.borrow_and_update() {
                self.settings.bind = Some(new.ip);
            }
            let wanted = self.wanted.borrow_and_update().clone();
            self.bring_about(&wanted).await;
            let next = match self.not_before {
                Some(at) => at,
                None if wanted.is_empty() => Instant::now() + LOOK_INTERVAL * 60,
                None => Instant::now() + LOOK_INTERVAL,
            };
            tokio::select! {
                biased;
                changed = self.wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Ok(()) = address.changed() => {}
                () = ended(self.server.as_ref()) => self.note_end(),
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    fn note_end(&mut self) {
        self.server = None;
        if self.since.elapsed() > STABLE {
            self.pause = RESTART_MIN;
        }
        self.give_up(format!("the NFS server exited: {}", self.files.reason()));
    }

    fn give_up(&mut self, why: String) {
        warn!(again_in_ms = self.pause.as_millis(), "{why}");
        self.trouble = why;
        self.not_before = Some(Instant::now() + self.pause);
        self.pause = (self.pause * 2).min(RESTART_MAX);
    }

    async fn bring_about(&mut self, wanted: &[Export]) {
        if let Err(error) = self.remember(wanted) {
            warn!(dir = %self.files.dir.display(), %error, "cannot save the list of exports");
        }
        let mut statuses = BTreeMap::new();
        let mut served: Vec<ServedDirectory> = Vec::new();
        for export in wanted {
            let (mut status, found) = self.look(export).await;
            if let Some(found) = found {
                match overlap(&served, &found) {
                    Some(message) => status.errors.push(error(
                        ErrorCode::FileServerDirectoryNotAllowed.as_str(),
                        message,
                        &status,
                    )),
                    None => served.push(found),
                }
            }
            statuses.insert(export.uid.clone(), status);
        }
        if served.is_empty() {
            if let Some(server) = self.server.take() {
                info!("no exports remain; stopping the NFS server");
                server.stop().await;
            }
            self.not_before = None;
        } else {
            self.serve(&served).await;
        }
        let running = self.server.is_some();
        for export in &served {
            if let Some(status) = statuses.get_mut(&export.uid) {
                status.ready = running;
                if !running {
                    let message = self.trouble.clone();
                    status.errors.push(error(
                        ErrorCode::FileServerUnavailable.as_str(),
                        message,
                        status,
                    ));
                }
            }
        }
        self.statuses = statuses;
        self.show();
    }

    /// Checks one directory, and creates it if it is missing.
    async fn look(&self, export: &Export) -> (ExportStatus, Option<ServedDirectory>) {
        let mut status = self.status(export);
        let refuse = |mut status: ExportStatus, code: &str, message: String| {
            let error = error(code, message, &status);
            status.errors.push(error);
            (status, None)
        };
        if !self.settings.enabled || find_program().is_none() {
            let message = "this node cannot export directories: nfs-ganesha (nfs-ganesha, nfs-ganesha-vfs) is missing, the agent is not root, or \
                [file_server] enabled is false in its agent.toml";
            return refuse(
                status,
                ErrorCode::FileServerUnavailable.as_str(),
                message.to_owned(),
            );
        }
        let id = self.ids.get(&export.uid);
        let Some(id) = id.filter(|_| can_name_a_directory(&export.uid)) else {
            let message = format!("`{}` is not a valid export name", export.uid);
            return refuse(status, ErrorCode::FileServerUnavailable.as_str(), message);
        };
        let request = DirectoryRequest {
            roots: self.settings.roots.clone(),
            own_root: self.host.dirs.file_servers(),
            directory: export.directory.clone(),
            uid: export.uid.clone(),
            clients: export.clients.clone(),
        };
        let (path, capacity, free, clients) = match self.host.helper.ask(request).await {
            Ok(DirectoryAnswer::Found {
                path,
                capacity_bytes,
                free_bytes,
                clients,
                unresolved,
            }) => {
                if !unresolved.is_empty() {
                    warn!(file_server = export.file_server, names = ?unresolved, "skipping clients whose names cannot be resolved");
                }
                (path, capacity_bytes, free_bytes, clients)
            }
            Ok(DirectoryAnswer::Refused { code, message }) => {
                return refuse(status, &code, message);
            }
            Err(error) => {
                return refuse(
                    status,
                    ErrorCode::FileServerDirectoryError.as_str(),
                    error.to_string(),
                );
            }
        };
        status.directory = path.to_string_lossy().into_owned();
        status.capacity_bytes = capacity;
        status.free_bytes = self.free_to_report(export, capacity, free);
        if !config::is_plain(&path) {
            let message = format!(
                "{}: a directory with quotes, backslashes or control characters in its path cannot be exported",
                path.display()
            );
            return refuse(
                status,
                ErrorCode::FileServerDirectoryNotAllowed.as_str(),
                message,
            );
        }
        if capacity < export.min_capacity_bytes {
            let message = format!(
                "the file system of {} has {}, but {} are required; choose another node or directory",
                path.display(),
                size::format(capacity),
                size::format(export.min_capacity_bytes)
            );
            return refuse(
                status,
                ErrorCode::FileServerCapacityTooSmall.as_str(),
                message,
            );
        }
        // Only root has a privileged port, and root of this host has the directory anyway. This
        // lets an administrator test the export.
        let clients = clients.into_iter().chain([Ipv4Addr::LOCALHOST.into()]);
        let served = ServedDirectory {
            id,
            uid: export.uid.clone(),
            path,
            clients: clients.collect::<BTreeSet<IpAddr>>(),
        };
        (status, Some(served))
    }

    fn free_to_report(&self, export: &Export, capacity: u64, free: u64) -> u64 {
        let last = self.statuses.get(&export.uid);
        last.filter(|last| last.capacity_bytes == capacity)
            .map(|last| last.free_bytes)
            .filter(|last| last.abs_diff(free) <= capacity / FREE_PART)
            .unwrap_or(free)
    }

    /// Writes the configuration and has the server follow it.
    async fn serve(&mut self, served: &[ServedDirectory]) {
        let Some(program) = find_program() else {
            return;
        };
        let (bind, port) = (self.settings.bind, self.port);
        let head = config::head(bind, port, &self.files.recovery());
        let text = head.clone() + &config::exports(served);
        let path = self.files.config();
        let old = std::fs::read_to_string(&path).unwrap_or_default();
        if old != text
            && let Err(error) = replace(&path, text.as_bytes())
        {
            self.trouble = format!("{}: {error}", path.display());
            warn!("{}", self.trouble);
            return;
        }
        if let Some(server) = self.server.take() {
            if old == text {
                self.files.trim_log();
                self.server = Some(server);
                return;
            }
            if old.starts_with(&head) {
                match server.reload().await {
                    Ok(()) => {
                        info!(
                            exports = served.len(),
                            "the NFS server has reloaded its exports"
                        );
                        self.server = Some(server);
                        return;
                    }
                    Err(error) => warn!(%error, "restarting the NFS server"),
                }
            }
            server.stop().await;
        } else if self.not_before.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let listen = SocketAddr::new(bind.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), port);
        match Server::start(&program, &self.files, &self.host.boot_id, listen).await {
            Ok(server) => {
                info!(exports = served.len(), %listen, "the NFS server is running");
                self.server = Some(server);
                self.since = Instant::now();
                self.not_before = None;
                self.trouble.clear();
            }
            Err(error) => self.give_up(error),
        }
    }

    /// Assigns IDs to the wanted exports, and stores them for the next agent.
    fn remember(&mut self, wanted: &[Export]) -> io::Result<()> {
        if wanted.is_empty() && !self.files.dir.exists() {
            return Ok(());
        }
        private_dir::create(&self.files.dir)?;
        let before = self.ids.clone();
        self.ids
            .assign(wanted.iter().map(|export| export.uid.as_str()));
        if self.ids != before {
            replace_json(&ids_path(&self.files.dir), &self.ids)?;
        }
        let view = Desired {
            exports: wanted.to_vec(),
            ..Desired::default()
        };
        replace(&wanted_path(&self.files.dir), &view.encode_to_vec())
    }

    fn status(&self, export: &Export) -> ExportStatus {
        ExportStatus {
            file_server: export.file_server.clone(),
            uid: export.uid.clone(),
            export: config::pseudo(&export.uid),
            port: u32::from(self.port),
            directory: export.directory.clone(),
            ..ExportStatus::default()
        }
    }

    fn show(&self) {
        let statuses = self.statuses.values().cloned().collect();
        self.host.observed.set_exports(statuses);
    }
}

/// Ready when the server has ended; never without one.
async fn ended(server: Option<&Server>) {
    match server {
        Some(server) => server.ended().await,
        None => std::future::pending().await,
    }
}

/// Whether a directory overlaps an exported one. Their users could misdirect ganesha with a link,
/// and read each other's files.
fn overlap(served: &[ServedDirectory], new: &ServedDirectory) -> Option<String> {
    let other = served
        .iter()
        .find(|old| old.path.starts_with(&new.path) || new.path.starts_with(&old.path))?;
    Some(format!(
        "{} overlaps with {}, which another file server on this node exports; choose a separate directory",
        new.path.display(),
        other.path.display()
    ))
}

fn error(code: &str, message: String, status: &ExportStatus) -> BatchAiError {
    let details = [
        ("fileServer", &status.file_server),
        ("directory", &status.directory),
    ];
    BatchAiError {
        code: code.to_owned(),
        message,
        details: details
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| detail(name, value))
            .collect(),
    }
}

/// The exports that the previous agent stored.
pub(super) fn last_wanted(dir: &Path) -> Vec<Export> {
    let bytes = std::fs::read(wanted_path(dir)).unwrap_or_default();
    Desired::decode(bytes.as_slice())
        .map(|view| view.exports)
        .unwrap_or_default()
}

fn wanted_path(dir: &Path) -> PathBuf {
    dir.join("wanted.pb")
}

fn ids_path(dir: &Path) -> PathBuf {
    dir.join("ids.json")
}
