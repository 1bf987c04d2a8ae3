//! The helper process for workspace storage (hidden subcommand `store`): performs one operation for
//! one client, which may concern thousands of files.
//!
//! It opens the storage as the client's user, switches to that user permanently, and accesses only
//! files below the storage, whatever links are there. It exchanges protocol messages with the agent
//! on stdin and stdout, is single-threaded and has no async runtime. Hung storage blocks only this
//! process, which the agent then kills.

mod attributes;
mod common;
mod expire;
mod linked;
mod list;
mod pieces;
mod read;
mod remove;
mod remove_context;
mod remove_job;
mod reuse;
mod stale;
mod write;
mod write_many;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{StorageEnd, StorageStart};
use trainyard_shared::text::file_name;

use crate::files::tree::Tree;
use crate::isolation::paths::job_dirs::{self, Sharing};
use crate::isolation::paths::{AsUser, UserPath, beneath};
use crate::os::user::Credentials;

use crate::files::channel::{Abort, AgentChannel, Failure};

/// Where `trainyard run --context` keeps its archives, in a directory for each user.
const CONTEXTS: &str = ".trainyard/contexts";

/// The storage, and the user who accesses it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StorageLocation {
    /// The storage, absolute.
    pub(crate) root: UserPath,
    /// The export or mount point that contains the storage. Root opens it, since the directories
    /// above may be closed to users. The rest of the path comes from a binding, and must not lead
    /// out of it.
    pub(crate) top: Option<PathBuf>,
    /// False for an object store.
    pub(crate) has_owners: bool,
    pub(crate) client: String,
    pub(crate) user: Credentials,
    /// Who owns the directories of contexts.
    pub(crate) sharing: Sharing,
}

impl StorageLocation {
    /// Opens the storage. For an upload of a context it also creates the client's own directory,
    /// which may take root's help.
    fn open(&self, start: &StorageStart) -> Result<OwnedFd, Failure> {
        let at_storage = |error: io::Error| Failure::of_user(self.user.uid, Path::new(""), &error);
        let top = self.top.as_deref();
        let top = top
            .map(|top| Ok((beneath::open_root(top)?, top)))
            .transpose()
            .map_err(at_storage)?;
        let storage = AsUser::during(&self.user, |user| {
            let Some((opened, top)) = &top else {
                return user.open_directory(&self.root);
            };
            let below = self.root.strip_prefix(top).unwrap_or_default();
            beneath::open(
                opened,
                user.path(&below),
                OFlag::O_PATH | OFlag::O_DIRECTORY,
            )
        });
        let storage = storage.map_err(at_storage)?;
        let own = Path::new(CONTEXTS).join(&self.client);
        let is_context = Path::new(&start.path).parent() == Some(&own) && beneath::is_below(&own);
        if is_context
            && !self.client.is_empty()
            && matches!(start.operation, Some(Operation::Write(_)))
        {
            let is_top = self.top.as_ref().is_none_or(|top| self.root == *top);
            let create =
                |user: &AsUser<'_>| job_dirs::create_in(user, &storage, is_top, &own, self.sharing);
            AsUser::during(&self.user, create)
                .map_err(|error| Failure::new(Code::FailedPrecondition, error.to_string()))?;
        }
        Ok(storage)
    }
}

/// Entry point of the hidden subcommand; the first line of stdin is a [`StorageLocation`].
pub fn main() -> ExitCode {
    let line = io::stdin().lines().next().and_then(Result::ok);
    let Some(place) = line.and_then(|line| serde_json::from_str(&line).ok()) else {
        return ExitCode::FAILURE;
    };
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let mut channel = AgentChannel::default();
    let done = channel
        .start()
        .and_then(|start| perform(&place, start, &mut channel));
    match channel.conclude(done) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn perform(
    place: &StorageLocation,
    start: StorageStart,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let path = file_name::decode(&start.path);
    if !beneath::is_below(&path) {
        let text = format!("path: {:?} must be relative and without `..`", start.path);
        return Err(Failure::new(Code::InvalidArgument, text).into());
    }
    let path: PathBuf = path
        .components()
        .filter(|part| part.as_os_str() != ".")
        .collect();
    let storage = place.open(&start)?;
    let user = AsUser::permanently(&place.user).map_err(|_| Abort::Disconnected)?;
    // Other processes of the user must not get there by way of this one.
    nix::sys::prctl::set_dumpable(false).map_err(|_| Abort::Disconnected)?;
    let root = user.path(&place.root);
    let end = |attributes_applied| {
        Kind::End(StorageEnd {
            attributes_applied,
            ..StorageEnd::default()
        })
    };
    match start.operation {
        Some(Operation::List(list)) => list::list(&storage, root, &path, list.recursive, channel),
        Some(Operation::Read(read)) => read::read(&storage, root, &path, read.offset, channel),
        Some(Operation::Write(mut write)) => {
            if path.starts_with(CONTEXTS) {
                expire::renew(&storage, &path, &mut write);
                // The command of any release then warns that the archive is not private.
                write.attributes.take_if(|_| !place.has_owners);
            }
            write::write(&storage, &path, &write, channel)
        }
        Some(Operation::Expire(old)) => {
            expire::expire(&storage, &path, old.before_seconds, channel)
        }
        Some(Operation::Delete(delete)) => {
            remove::remove(&storage, &path, delete.recursive, channel)?;
            channel.send(Kind::End(StorageEnd::default()))
        }
        Some(Operation::Make(_)) => pieces::make(&storage, &path, channel),
        Some(Operation::Blank(blank)) => pieces::blank(&storage, &path, blank.size, channel),
        Some(Operation::Patch(patch)) => pieces::patch(&storage, &path, &patch, channel),
        Some(Operation::Block(block)) => pieces::block(&storage, &path, &block, channel),
        Some(Operation::Join(join)) => pieces::join(&storage, &path, &join, channel),
        Some(Operation::Directory(wanted)) => {
            channel.send(end(attributes::directory(&storage, &path, &wanted)?))
        }
        Some(Operation::Link(link)) => channel.send(end(attributes::link(&storage, &path, &link)?)),
        Some(Operation::ReadFiles(request)) => {
            let tree = Tree {
                root: &storage,
                names: &[root],
                check: None,
            };
            tree.send(&path, &request, channel)
        }
        Some(Operation::WriteFiles(request)) => {
            write_many::write(&storage, &path, &request, place.has_owners, channel)
        }
        Some(Operation::RemoveContext(request)) => {
            remove_context::remove(&storage, &path, Path::new(&request.archive), channel)
        }
        Some(Operation::RemoveJob(order)) => {
            remove_job::remove(&user, (&storage, &path), &order, channel)
        }
        None => Err(Failure::new(Code::InvalidArgument, "operation: is missing").into()),
    }
}
