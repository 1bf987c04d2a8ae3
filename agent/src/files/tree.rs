//! Lists a tree of any size, or sends many of its files: the helper's side of `ReadFiles`, for a
//! storage and for a directory of a job. Its memory does not depend on the number of files.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::sys::stat::fstat;
use prost::Message;
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{FileBatch, ReadFiles, StorageEnd};
use trainyard_runtime::copy::batch::{MAX_ENTRIES, PIECE_BYTES, read_pieces};
use trainyard_shared::text::file_name;

use super::channel::{Abort, AgentChannel, Failure};
use super::listing::{Entry, is_part, look_up};
use crate::isolation::paths::beneath;

/// Refuses a path without links that the client may not read.
type Check<'a> = dyn Fn(&Path) -> io::Result<()> + 'a;

/// A directory that a client reads.
pub(super) struct Tree<'a> {
    pub(super) root: &'a OwnedFd,
    /// The paths by which jobs know it.
    pub(super) names: &'a [&'a Path],
    /// `None`: the client may read everything.
    pub(super) check: Option<&'a Check<'a>>,
}

impl Tree<'_> {
    /// Responds to the request for `path`.
    pub(super) fn send(
        &self,
        path: &Path,
        request: &ReadFiles,
        channel: &mut AgentChannel,
    ) -> Result<(), Abort> {
        if request.files.len() > MAX_ENTRIES {
            let text = format!("files: at most {MAX_ENTRIES} are accepted");
            return Err(Failure::new(Code::InvalidArgument, text).into());
        }
        let is_below = |name: &String| beneath::is_below(&file_name::decode(name));
        if !request.files.iter().all(is_below) {
            let text = "files: must be relative and without `..`";
            return Err(Failure::new(Code::InvalidArgument, text).into());
        }
        let status = self
            .resolve(path)
            .and_then(|place| beneath::open(self.root, &place, OFlag::O_PATH))
            .and_then(|file| Ok(fstat(&file)?))
            .map_err(|error| Failure::at(path, &error))?;
        let name = file_name::encode(path.file_name().unwrap_or_default());
        let requested = Entry::new(name, Some(status)).into_info("");
        let has_entries = requested.is_directory && request.depth > 0;
        channel.send(Kind::Batch(FileBatch {
            identity: format!("{}-{}", status.st_ino, requested.changed_nanos),
            requested: Some(requested),
            ..FileBatch::default()
        }))?;
        let mut response = Response {
            channel,
            batch: FileBatch::default(),
            bytes: 0,
        };
        if request.files.is_empty() && has_entries {
            self.list(path, Path::new(""), request.depth, &mut response)?;
        }
        for (index, name) in (0..).zip(&request.files) {
            self.read(path, name, index, &mut response)?;
        }
        response.flush()?;
        channel.send(Kind::End(StorageEnd::default()))
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let inside = beneath::inside(self.root, self.names, path);
        self.check.map_or(Ok(()), |check| check(&inside))?;
        Ok(inside)
    }

    /// Lists the directory `below` of the tree at `top`.
    fn list(
        &self,
        top: &Path,
        below: &Path,
        depth: u32,
        response: &mut Response<'_>,
    ) -> Result<(), Abort> {
        let path = top.join(below);
        let opened = self.resolve(&path).and_then(|place| {
            let directory = beneath::open(self.root, &place, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?;
            Ok((Dir::from_fd(directory.try_clone()?)?, directory, place))
        });
        let (entries, directory, place) = match opened {
            Ok(opened) => opened,
            Err(error) => return response.fail(below, &path, &error),
        };
        for entry in entries {
            let name = match entry {
                Ok(entry) => file_name::encode(OsStr::from_bytes(entry.file_name().to_bytes())),
                Err(error) => return response.fail(below, &path, &error.into()),
            };
            let child = below.join(file_name::decode(&name));
            let is_withheld = self.check.is_some() && self.resolve(&top.join(&child)).is_err();
            let is_listed = name != "." && name != ".." && !is_part(&name) && !is_withheld;
            let found =
                is_listed.then(|| look_up(self.root, self.names, &directory, &place, &name));
            let Some(entry) = found.flatten() else {
                response.count(0)?;
                continue;
            };
            let list = if entry.is_readable() {
                &mut response.batch.files
            } else {
                &mut response.batch.unreadable
            };
            let mut file = entry.into_info("");
            file.name = file_name::encode(&child);
            let (bytes, is_directory) =
                (file.encoded_len(), file.is_directory && file.link.is_none());
            list.push(file);
            response.count(bytes)?;
            if is_directory && depth > 1 {
                self.list(top, &child, depth - 1, response)?;
            }
        }
        Ok(())
    }

    fn read(
        &self,
        top: &Path,
        name: &str,
        index: u32,
        response: &mut Response<'_>,
    ) -> Result<(), Abort> {
        let below = file_name::decode(name);
        let path = top.join(&below);
        let mut sent = Ok(());
        let read = self.resolve(&path).and_then(|place| {
            read_pieces(
                &beneath::open_file(self.root, &place)?,
                name,
                index,
                |piece| {
                    let bytes = piece.encoded_len();
                    response.batch.pieces.push(piece);
                    sent = response.count(bytes);
                    sent.is_ok()
                },
            )
        });
        sent?;
        read.or_else(|error| response.fail(&below, &path, &error))
    }
}

/// Collects entries and pieces into messages.
struct Response<'a> {
    channel: &'a mut AgentChannel,
    batch: FileBatch,
    bytes: usize,
}

impl Response<'_> {
    /// Counts what was added to the batch. Sends the batch if it is full or has waited long.
    fn count(&mut self, bytes: usize) -> Result<(), Abort> {
        self.bytes += bytes;
        if self.bytes >= PIECE_BYTES || self.channel.is_report_due() {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Abort> {
        self.bytes = 0;
        self.channel
            .send(Kind::Batch(std::mem::take(&mut self.batch)))
    }

    fn fail(&mut self, name: &Path, path: &Path, error: &io::Error) -> Result<(), Abort> {
        let failure = Failure::at(path, error).of_entry(file_name::encode(name));
        let bytes = failure.encoded_len();
        self.batch.failures.push(failure);
        self.count(bytes)
    }
}
