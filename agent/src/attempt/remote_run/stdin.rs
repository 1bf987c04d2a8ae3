//! Forwards the stdin of `trainyard-run` to the agent on its node.
//!
//! A thread waits for the input, which can arrive at any time. It must never consume input that is
//! meant for another program, so nothing is read if stdin is a terminal or absent, or if ssh's `-n`
//! was given.
//!
//! Chunks are kept until the agent confirms them, and are sent again to a restarted agent. The
//! thread never waits for a confirmation, which may be stuck behind output that is not being read.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::{Condvar, Mutex};
use trainyard_proto::v1::TaskInput;
use trainyard_runtime::rpc::frame;

const CHUNK_BYTES: usize = 64 * 1024;
/// The kernel doubles this size.
const SOCKET_BYTES: usize = 2 * CHUNK_BYTES;
/// Older bytes have reached the command even without a confirmation: only the socket's buffer and
/// one chunk in the agent can be in transit.
const KEPT_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Stdin {
    link: Mutex<Link>,
    reconnected: Condvar,
    confirmed: AtomicU64,
}

#[derive(Default)]
struct Link {
    /// `None` while the agent restarts.
    agent: Option<UnixStream>,
    chunks: VecDeque<TaskInput>,
    /// How many of the chunks were sent on this connection.
    sent: usize,
}

impl Stdin {
    /// Whether there is anything to read.
    pub(super) fn is_there() -> bool {
        let null = std::fs::metadata("/dev/null").map(|null| null.rdev());
        let own = nix::sys::stat::fstat(io::stdin()).map(|own| own.st_rdev);
        !io::stdin().is_terminal() && own.is_ok_and(|own| null.is_ok_and(|null| null != own))
    }

    /// Starts to read. The thread is never joined, because the input may never end.
    pub(super) fn start() -> Arc<Stdin> {
        let stdin = Arc::new(Stdin::default());
        let reader = Arc::clone(&stdin);
        std::thread::spawn(move || reader.forward(io::stdin().lock()));
        stdin
    }

    fn forward(&self, mut source: impl Read) {
        let (mut buffer, mut offset) = (vec![0; CHUNK_BYTES], 0);
        loop {
            let length = match source.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // An error ends the input.
                read => read.unwrap_or(0),
            };
            let mut link = self.link.lock();
            self.reconnected
                .wait_while(&mut link, |link| link.agent.is_none());
            link.chunks.push_back(TaskInput {
                offset,
                data: buffer[..length].to_vec(),
                last: length == 0,
            });
            link.flush();
            if length == 0 {
                return;
            }
            link.forget(
                self.confirmed
                    .load(Ordering::Relaxed)
                    .max(offset.saturating_sub(KEPT_BYTES)),
            );
            offset += length as u64;
        }
    }

    pub(super) fn confirm(&self, offset: u64) {
        self.confirmed.fetch_max(offset, Ordering::Relaxed);
    }

    /// Continues on a new connection, starting with the unconfirmed chunks.
    pub(super) fn send_to(self: &Arc<Self>, agent: &UnixStream) -> io::Result<()> {
        setsockopt(agent, sockopt::SndBuf, &SOCKET_BYTES)?;
        let mut link = self.link.lock();
        link.agent = Some(agent.try_clone()?);
        link.sent = 0;
        link.forget(self.confirmed.load(Ordering::Relaxed));
        self.reconnected.notify_all();
        if !link.chunks.is_empty() {
            // The command may read no more until the calling thread has taken its output.
            let stdin = Arc::clone(self);
            std::thread::Builder::new().spawn(move || stdin.link.lock().flush())?;
        }
        Ok(())
    }
}

impl Link {
    fn flush(&mut self) {
        while let (Some(agent), Some(chunk)) = (&mut self.agent, self.chunks.get(self.sent)) {
            match agent.write_all(&frame::encode(chunk)) {
                Ok(()) => self.sent += 1,
                Err(_) => self.agent = None,
            }
        }
    }

    /// Drops the data before `offset`. The end of the input is always kept.
    fn forget(&mut self, offset: u64) {
        let is_old =
            |chunk: &TaskInput| !chunk.last && chunk.offset + chunk.data.len() as u64 <= offset;
        let count = self.chunks.partition_point(is_old);
        self.chunks.drain(..count);
        self.sent = self.sent.saturating_sub(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_agent_gets_what_the_last_one_did_not_deliver() {
        for confirms in [true, false] {
            let input: Vec<u8> = (0..4 * KEPT_BYTES).map(|n| (n % 251) as u8).collect();
            let stdin = Arc::new(Stdin::default());
            let (reader, source) = (Arc::clone(&stdin), io::Cursor::new(input.clone()));
            std::thread::spawn(move || reader.forward(source));
            let mut delivered = Vec::new();
            'agents: loop {
                let (ours, mut agent) = UnixStream::pair().unwrap();
                stdin.send_to(&ours).unwrap();
                for _ in 0..25 {
                    let chunk: TaskInput = frame::receive_blocking(&mut agent).unwrap();
                    assert!(chunk.offset <= delivered.len() as u64, "a gap");
                    let is_new = chunk.offset == delivered.len() as u64;
                    assert!(is_new || !confirms, "confirmed input was repeated");
                    if is_new {
                        delivered.extend(chunk.data);
                    }
                    if confirms {
                        stdin.confirm(delivered.len() as u64);
                    }
                    if chunk.last {
                        break 'agents;
                    }
                }
            }
            assert!(delivered == input);
        }
    }
}
