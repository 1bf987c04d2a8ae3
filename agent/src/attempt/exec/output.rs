//! Sends the output of a command to its client.
//!
//! Background processes may keep the streams open, so the output ends with what they contain when
//! the command has exited.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::fcntl::{FcntlArg, fcntl};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use trainyard_proto::v1::{ExecResponse, exec_response::Kind};

use super::common::PIECE;
use crate::os::terminal::Terminal;

/// More than a terminal can hold.
const TERMINAL_BYTES: usize = 1 << 20;

pub(crate) type ResponseSender = mpsc::Sender<Result<ExecResponse, Status>>;

pub(super) enum Source<'a> {
    Pipe(pipe::Receiver),
    Terminal(&'a Terminal),
}

impl Source<'_> {
    async fn read(&mut self, block: &mut [u8]) -> io::Result<usize> {
        match self {
            Source::Pipe(pipe) => pipe.read(block).await,
            Source::Terminal(terminal) => terminal.read(block).await,
        }
    }

    fn descriptor(&self) -> BorrowedFd<'_> {
        match self {
            Source::Pipe(pipe) => pipe.as_fd(),
            Source::Terminal(terminal) => terminal.as_fd(),
        }
    }

    /// Forwards the data until all writers have closed the stream, or the command has exited.
    pub(super) async fn pass(
        mut self,
        kind: fn(Vec<u8>) -> Kind,
        out: &ResponseSender,
        mut exit: watch::Receiver<()>,
    ) {
        let mut block = vec![0; PIECE];
        loop {
            let read = tokio::select! {
                biased;
                _ = exit.changed() => break,
                read = self.read(&mut block) => read,
            };
            match read {
                Ok(count @ 1..) if send(out, kind(block[..count].to_vec())).await => {}
                _ => return,
            }
        }
        let capacity = fcntl(self.descriptor(), FcntlArg::F_GETPIPE_SZ);
        let mut left = capacity.map_or(TERMINAL_BYTES, |bytes| bytes.unsigned_abs() as usize);
        while left > 0
            && let Ok(count @ 1..) = nix::unistd::read(self.descriptor(), &mut block)
            && send(out, kind(block[..count].to_vec())).await
        {
            left = left.saturating_sub(count);
        }
    }
}

/// Returns false if the client has left.
pub(super) async fn send(out: &ResponseSender, kind: Kind) -> bool {
    out.send(Ok(ExecResponse { kind: Some(kind) }))
        .await
        .is_ok()
}
