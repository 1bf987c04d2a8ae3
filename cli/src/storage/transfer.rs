//! Copies many files, a few at a time. The first failure stops the transfer, with a message that the same command resumes it.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;

use tokio::task::JoinSet;

use super::client::Storage;
use super::progress::Progress;
use crate::error::Error;

/// Files on their way at a time: small ones wait for the network, not for bandwidth.
const AT_ONCE: usize = 4;

/// One file to copy.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) remote: String,
    pub(crate) local: PathBuf,
    pub(crate) size: u64,
}

type CopyFuture = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Copies all of them.
pub(crate) async fn all(
    storage: &Storage,
    transfers: Vec<Transfer>,
    progress: Progress,
    copy: fn(Storage, Transfer, Progress) -> CopyFuture,
) -> Result<(), Error> {
    let count = transfers.len();
    progress.expect(transfers.iter().map(|transfer| transfer.size).sum());
    let mut waiting = transfers.into_iter();
    let mut running = JoinSet::new();
    let mut done = 0;
    loop {
        while running.len() < AT_ONCE
            && let Some(transfer) = waiting.next()
        {
            running.spawn(copy(storage.clone(), transfer, progress.clone()));
        }
        let ended = tokio::select! {
            ended = running.join_next() => ended,
            _ = tokio::signal::ctrl_c() => {
                progress.stop();
                return Err(Error::Interrupted);
            }
        };
        match ended {
            Some(Ok(Ok(()))) => done += 1,
            Some(Ok(Err(error))) => {
                progress.stop();
                if count < 2 {
                    return Err(error);
                }
                return Err(Error::failure(format!(
                    "{error}\n{done} of {count} files copied; run the same command again to copy the rest"
                )));
            }
            Some(Err(error)) => {
                return Err(Error::failure(format!(
                    "a copy failed unexpectedly: {error}"
                )));
            }
            None => break,
        }
    }
    progress.finish(count);
    Ok(())
}
