//! Reads a file in the agent's spool, optionally following it.
//!
//! The check whether the writer has finished comes before the last read, so that no byte is missed.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::unistd::{Whence, lseek};
use prost::bytes::Bytes;
use tokio::sync::watch;
use tonic::Status;

use super::{ResponseSender, Watcher};
use crate::isolation::paths::beneath;
use crate::session::observed::AttemptFiles;

/// Bytes per read.
const BLOCK: usize = 256 * 1024;

/// One reader.
pub(super) struct SpoolReader {
    pub(super) files: watch::Receiver<AttemptFiles>,
    pub(super) name: String,
    pub(super) follow: bool,
    pub(super) watcher: Watcher,
}

impl SpoolReader {
    /// Whether the file is there.
    pub(super) async fn exists(&self) -> bool {
        let path = self.spool().join(&self.name);
        tokio::fs::symlink_metadata(path).await.is_ok()
    }

    fn spool(&self) -> PathBuf {
        self.files.borrow().spool.clone()
    }

    /// Sends the file.
    pub(super) async fn run(mut self, mut out: ResponseSender) {
        if let Err(error) = self.send(&mut out).await {
            let message = format!("reading {}: {error}", self.name);
            let status = match error.kind() {
                io::ErrorKind::NotFound => Status::not_found(message),
                // Whoever asks again gets it from there.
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
                let bytes = read(Arc::clone(open), out.offset).await?;
                let is_at_end = bytes.len() < BLOCK;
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

/// Whether a log no longer has this byte, since it is on the share. A log has no other holes: it is only appended to.
pub(crate) fn is_freed(file: &File, offset: u64) -> bool {
    let Ok(offset) = i64::try_from(offset) else {
        return false;
    };
    matches!(lseek(file, offset, Whence::SeekData), Ok(next) if next > offset)
}

/// The same, of a file in a spool. One that is not there has nothing to miss.
pub(super) async fn has_freed(spool: &Path, name: &str, offset: u64) -> bool {
    let (spool, name) = (spool.to_owned(), PathBuf::from(name));
    let look = move || {
        let file = beneath::open_file(&beneath::open_root(&spool)?, &name)?;
        Ok::<_, io::Error>(is_freed(&file, offset))
    };
    let found = tokio::task::spawn_blocking(look).await;
    matches!(found, Ok(Ok(true)))
}

/// A whole block, or all that there is. Followers mostly get one line, for which no block is cleared.
async fn read(file: Arc<File>, offset: u64) -> io::Result<Bytes> {
    tokio::task::spawn_blocking(move || {
        let left = file.metadata()?.len().saturating_sub(offset);
        let mut block =
            Vec::with_capacity(usize::try_from(left).map_or(BLOCK, |left| left.min(BLOCK)));
        (&*file).seek(SeekFrom::Start(offset))?;
        let count = (&*file)
            .take(left.min(BLOCK as u64))
            .read_to_end(&mut block)?;
        // After the read: it may have been freed meanwhile.
        if count > 0 && is_freed(&file, offset) {
            return Err(io::ErrorKind::StaleNetworkFileHandle.into());
        }
        Ok(Bytes::from(block))
    })
    .await
    .map_err(io::Error::other)?
}
