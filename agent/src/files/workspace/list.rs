//! Lists a directory or a single file in the storage.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::fstat;
use prost::Message;
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageEnd, StorageFiles};
use trainyard_shared::text::file_name;

use super::stale;
use crate::files::channel::{Abort, AgentChannel, CHUNK_BYTES, Failure};
use crate::files::listing::{Entry, is_part, list_at};
use crate::isolation::paths::beneath;

/// Most files in one listing.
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
    let name = file_name::encode(path.file_name().unwrap_or_default());
    let requested = Entry::new(name, Some(status)).into_info("");
    let mut part = StorageFiles::default();
    let mut waiting = Vec::new();
    if requested.is_directory {
        waiting.push(PathBuf::new())
    } else {
        part.files.push(requested.clone())
    }
    part.requested = Some(requested);
    let (mut count, mut bytes) = (0, 0);
    while let Some(below) = waiting.pop() {
        let directory = path.join(&below);
        let page = list_at(storage, &[root], &directory, "", MAX_FILES);
        let page = page.map_err(|error| Failure::at(&directory, &error))?;
        count += page.entries.len();
        if count > MAX_FILES || !page.continue_after.is_empty() {
            let text = format!("there are more than {MAX_FILES} files; specify a subdirectory");
            return Err(Failure::new(Code::FailedPrecondition, text).into());
        }
        if page.entries.iter().any(|entry| is_part(&entry.name)) {
            let place = beneath::inside(storage, &[root], &directory);
            let opened = beneath::open(storage, &place, OFlag::O_PATH | OFlag::O_DIRECTORY);
            if let Ok(opened) = opened {
                stale::remove(&opened, usize::MAX, channel)?;
            }
        }
        let mut deeper = Vec::new();
        for entry in page.entries.into_iter().filter(|it| !is_part(&it.name)) {
            let list = if entry.is_readable() {
                &mut part.files
            } else {
                &mut part.unreadable
            };
            let mut file = entry.into_info("");
            let name = below.join(file_name::decode(&file.name));
            file.name = file_name::encode(&name);
            // A link to a parent directory would make the list endless.
            if recursive && file.is_directory && file.link.is_none() {
                deeper.push(name);
            }
            bytes += file.encoded_len();
            list.push(file);
            if bytes > CHUNK_BYTES {
                channel.send(Kind::Files(std::mem::take(&mut part)))?;
                bytes = 0;
            }
        }
        waiting.extend(deeper.into_iter().rev());
        channel.report_progress(count as u64)?;
    }
    channel.send(Kind::Files(part))?;
    channel.send(Kind::End(StorageEnd::default()))
}
