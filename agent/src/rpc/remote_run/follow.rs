//! Sends a task's output and exit status, from the files in its directory.
//!
//! The check whether the task has exited comes before the last read, so that no byte is missed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tokio::sync::mpsc;
use tonic::Status;
use trainyard_proto::v1::{TaskEvent, TaskExit, task_event::Kind};
use trainyard_shared::daemon::spawn;

use crate::launch::{PRIVATE_STDERR, PRIVATE_STDOUT};
use crate::process::shim::read_exit;
use crate::rpc::logs::{CHUNK_MAX, Watcher};

/// Events on their way to one listener; the files are the queue behind them.
const EVENTS_QUEUED: usize = 4;

pub(super) type Events = mpsc::Receiver<Result<TaskEvent, Status>>;

/// Follows the task in `dir` from these offsets.
pub(super) fn follow(dir: PathBuf, watcher: Watcher, stdout: u64, stderr: u64) -> Events {
    let (sender, receiver) = mpsc::channel(EVENTS_QUEUED);
    let reading = OutputReader {
        dir,
        watcher,
        offsets: [stdout, stderr],
        sender,
    };
    spawn::spawn(reading.run());
    receiver
}

struct OutputReader {
    dir: PathBuf,
    watcher: Watcher,
    offsets: [u64; 2],
    sender: mpsc::Sender<Result<TaskEvent, Status>>,
}

impl OutputReader {
    async fn run(mut self) {
        if let Err(error) = self.send_all().await {
            let status = match error.kind() {
                io::ErrorKind::NotFound => {
                    Status::not_found("the attempt has finished on this node")
                }
                _ => Status::internal(format!("reading the output of the command: {error}")),
            };
            // A listener that is gone needs no reason.
            let _ = self.sender.send(Err(status)).await;
        }
    }

    async fn send_all(&mut self) -> io::Result<()> {
        let mut writes = self.watcher.subscribe(&self.dir)?;
        loop {
            writes.mark_unchanged();
            let dir = self.dir.clone();
            let exit = blocking(move || read_exit(&dir)).await?;
            for (stream, name) in [PRIVATE_STDOUT, PRIVATE_STDERR].into_iter().enumerate() {
                loop {
                    let (path, offset) = (self.dir.join(name), self.offsets[stream]);
                    let bytes = blocking(move || read(&path, offset)).await?;
                    if bytes.is_empty() {
                        break;
                    }
                    self.offsets[stream] += bytes.len() as u64;
                    let kind = match stream {
                        0 => Kind::Stdout(bytes),
                        _ => Kind::Stderr(bytes),
                    };
                    if !self.send(kind).await {
                        return Ok(());
                    }
                }
            }
            if let Some(exit) = exit {
                self.send(Kind::Exit(TaskExit {
                    exit_code: exit.exit_code,
                    message: exit.message,
                }))
                .await;
                return Ok(());
            }
            tokio::select! {
                // The kernel stops watching a directory that is removed.
                woken = writes.changed() => if woken.is_err() {
                    return Err(io::ErrorKind::NotFound.into());
                },
                () = self.sender.closed() => return Ok(()),
            }
        }
    }

    /// `false`: the listener is gone.
    async fn send(&self, kind: Kind) -> bool {
        let event = TaskEvent { kind: Some(kind) };
        self.sender.send(Ok(event)).await.is_ok()
    }
}

fn read(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut block = vec![0; CHUNK_MAX];
    let count = File::open(path)?.read_at(&mut block, offset)?;
    block.truncate(count);
    Ok(block)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}
