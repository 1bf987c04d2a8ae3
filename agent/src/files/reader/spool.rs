//! Reads a file in the agent's spool, optionally following it.
//!
//! The check whether the writer has finished comes before the last read, so that no byte is missed.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::bytes::Bytes;
use tokio::sync::watch;
use tonic::Status;

use super::relay::ResponseSender;
use crate::files::tail::Tail;
use crate::isolation::paths::beneath;
use crate::observed::AttemptFiles;
use crate::os::inotify::Watcher;
use crate::process::log_gaps::{NOTICE, is_freed, read_after_gap};

/// Bytes per read.
const BLOCK: usize = 256 * 1024;

pub(super) struct SpoolReader {
    pub(super) files: watch::Receiver<AttemptFiles>,
    pub(super) name: String,
    pub(super) follow: bool,
    pub(super) watcher: Watcher,
}

impl SpoolReader {
    pub(super) async fn exists(&self) -> bool {
        let path = self.spool().join(&self.name);
        tokio::fs::symlink_metadata(path).await.is_ok()
    }

    fn spool(&self) -> PathBuf {
        self.files.borrow().spool.clone()
    }

    pub(super) async fn run(mut self, mut out: ResponseSender) {
        if let Err(error) = self.send(&mut out).await {
            let message = format!("reading {}: {error}", self.name);
            let status = match error.kind() {
                io::ErrorKind::NotFound => Status::not_found(message),
                // A retry reads from the share.
                io::ErrorKind::StaleNetworkFileHandle => Status::unavailable(format!(
                    "part of {} has moved to the share; retry the request",
                    self.name
                )),
                _ => Status::internal(message),
            };
            out.fail(status).await;
        }
    }

    async fn send(&mut self, out: &mut ResponseSender) -> io::Result<()> {
        let spool = self.spool();
        let mut writes = if self.follow {
            Some(self.watcher.subscribe(&spool)?)
        } else {
            None
        };
        let mut file: Option<Arc<File>> = None;
        loop {
            // An attempt that was removed has no writer any more.
            let gone = self.files.has_changed().is_err();
            let ended =
                !self.follow || gone || self.files.borrow_and_update().is_closed(&self.name);
            if let Some(writes) = &mut writes {
                writes.mark_unchanged();
            }
            if file.is_none() {
                match self.open(&spool).await {
                    Ok(opened) => file = Some(Arc::new(opened)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound && !ended => {}
                    Err(error) => return Err(error),
                }
            }
            while let Some(open) = &file {
                let (offset, bytes, is_at_end) = read(Arc::clone(open), out.offset).await?;
                out.skip_to(offset);
                if !out.send(bytes).await {
                    return Ok(());
                }
                if is_at_end {
                    break;
                }
            }
            if ended {
                return Ok(());
            }
            let Some(writes) = &mut writes else {
                return Ok(());
            };
            tokio::select! {
                woken = writes.changed() => if woken.is_err() {
                    return Err(io::Error::other("the kernel no longer reports writes to log files"));
                },
                _ = self.files.changed() => {}
                () = out.sender.closed() => return Ok(()),
            }
        }
    }

    async fn open(&self, spool: &std::path::Path) -> io::Result<File> {
        let (spool, name) = (spool.to_owned(), PathBuf::from(&self.name));
        tokio::task::spawn_blocking(move || beneath::open_file(&beneath::open_root(&spool)?, &name))
            .await
            .map_err(io::Error::other)?
    }
}

/// Whether a spool file's byte has moved to the share. False if the file does not exist.
pub(super) async fn has_freed(spool: &Path, name: &str, offset: u64) -> bool {
    let (spool, name) = (spool.to_owned(), PathBuf::from(name));
    let look = move || {
        let file = beneath::open_file(&beneath::open_root(&spool)?, &name)?;
        Ok::<_, io::Error>(is_freed(&file, offset))
    };
    let found = tokio::task::spawn_blocking(look).await;
    matches!(found, Ok(Ok(true)))
}

/// Searches the part of a log that the spool has. A file that does not exist yet has no lines.
pub(super) async fn find_tail(spool: &Path, name: &str, tail: Tail) -> Tail {
    let (spool, name) = (spool.to_owned(), PathBuf::from(name));
    let search = move || tail.search(&beneath::open_file(&beneath::open_root(&spool)?, &name)?);
    match tokio::task::spawn_blocking(search).await {
        Ok(Ok(found)) => found,
        _ => Tail::new(tail.lines.max(1)),
    }
}

/// A whole block or all that there is, with its offset and whether it is the last. Skips output
/// that was left out.
async fn read(file: Arc<File>, offset: u64) -> io::Result<(u64, Bytes, bool)> {
    tokio::task::spawn_blocking(move || {
        // Followers mostly get one line, for which no whole block is allocated.
        let length = file.metadata()?.len();
        let left = usize::try_from(length.saturating_sub(offset)).unwrap_or(BLOCK);
        let mut block = vec![0; left.min(BLOCK)];
        let (first, count) = read_after_gap(&file, &mut block, offset)?;
        block.truncate(count);
        if first > offset && !block.starts_with(NOTICE) {
            return Err(io::ErrorKind::StaleNetworkFileHandle.into());
        }
        Ok((first, Bytes::from(block), first + count as u64 >= length))
    })
    .await
    .map_err(io::Error::other)?
}
