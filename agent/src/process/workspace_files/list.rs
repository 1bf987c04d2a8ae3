//! Lists a directory or a single file in the storage.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{SFlag, fstat};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{FileInfo, StorageEnd, StorageFiles};

use super::channel::{Abort, AgentChannel, Failure};
use super::stale::{self, is_part};
use crate::isolation::paths::beneath;
use crate::process::job_files::helper::list_at;

/// Files of a message, which must fit into a frame with the longest paths.
const AT_ONCE: usize = 50;
/// Files of a whole list.
const MAX_FILES: usize = 200_000;

pub(super) fn list(
    storage: &OwnedFd,
    root: &Path,
    path: &Path,
    recursive: bool,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let place = beneath::inside(storage, &[root], path);
    let status = beneath::open(storage, &place, OFlag::O_PATH)
        .and_then(|file| Ok(fstat(&file)?))
        .map_err(|error| Failure::at(path, &error))?;
    if beneath::kind(&status) != SFlag::S_IFDIR {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let file = FileInfo {
            name: name.into_owned(),
            size_bytes: u64::try_from(status.st_size).unwrap_or(0),
            modified_seconds: status.st_mtime,
            ..FileInfo::default()
        };
        channel.send(Kind::Files(StorageFiles { files: vec![file] }))?;
        return channel.send(Kind::End(StorageEnd::default()));
    }
    let mut waiting = vec![PathBuf::new()];
    let mut count = 0;
    while let Some(below) = waiting.pop() {
        let directory = path.join(&below);
        let entries = list_at(storage, &[root], &directory);
        let entries = entries.map_err(|error| Failure::at(&directory, &error))?;
        if entries.iter().any(|entry| is_part(&entry.name)) {
            let place = beneath::inside(storage, &[root], &directory);
            let opened = beneath::open(storage, &place, OFlag::O_PATH | OFlag::O_DIRECTORY);
            let _ = opened.map(|opened| stale::remove(&opened));
        }
        let mut files = Vec::new();
        let mut deeper = Vec::new();
        for entry in entries.into_iter().filter(|entry| !is_part(&entry.name)) {
            let name = below.join(&entry.name);
            // A link to a directory above would lead round and round.
            let is_link = nix::fcntl::readlinkat(storage, &path.join(&name)).is_ok();
            if recursive && entry.is_directory && !is_link {
                deeper.push(name.clone());
            }
            files.push(FileInfo {
                name: name.to_string_lossy().into_owned(),
                is_directory: entry.is_directory,
                size_bytes: entry.size_bytes,
                modified_seconds: entry.modified_seconds,
                node: String::new(),
            });
        }
        waiting.extend(deeper.into_iter().rev());
        count += files.len();
        if count > MAX_FILES {
            let text = format!("there are more than {MAX_FILES} files; specify a subdirectory");
            return Err(Failure::new(Code::FailedPrecondition, text).into());
        }
        for files in files.chunks(AT_ONCE) {
            let files = files.to_vec();
            channel.send(Kind::Files(StorageFiles { files }))?;
        }
    }
    channel.send(Kind::End(StorageEnd::default()))
}
