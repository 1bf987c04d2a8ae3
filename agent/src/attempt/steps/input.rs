//! The stdin of a step on one node: stored once in a file, and copied from there to each task at
//! the task's own pace.
//!
//! The file and the offset of each task survive a restart of the agent. What all tasks have read is
//! freed. A task that stops reading while others are far ahead loses its stdin, so that it neither
//! blocks them nor fills the disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use trainyard_proto::v1::StepInput;

use super::context::until;
use super::output::{CHUNK, punch};
use crate::attempt::input_pipe::InputPipe;
use crate::os::file::open_private;
use crate::os::terminal::Terminal;

/// How far a task may be behind the stored input before the client has to wait.
const LAG_MAX: u64 = 64 << 20;
/// How long the client then waits for a task that reads nothing.
const STALL_MAX: Duration = Duration::from_secs(10);
/// Input is freed in units of this size.
const RELEASE_UNIT: u64 = 1 << 20;
/// Control-D, which a terminal turns into the end of the input.
const END_OF_FILE: u8 = 4;

#[derive(Debug)]
pub(super) struct Input {
    file: File,
    /// Exists once the input is complete.
    end_marker: PathBuf,
    pub(super) state: watch::Sender<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    stored: u64,
    is_complete: bool,
    /// Offsets of the tasks that still read, by rank.
    readers: BTreeMap<u32, u64>,
    /// How far the fastest task has read.
    pub(super) read: u64,
    released: u64,
}

impl State {
    fn slowest(&self) -> u64 {
        self.readers.values().copied().min().unwrap_or(self.stored)
    }

    /// The offset that the node confirms to the client.
    pub(super) fn accepted(&self) -> u64 {
        self.stored.min(self.slowest().saturating_add(LAG_MAX))
    }
}

/// Why a task did not get all of the input.
#[derive(Debug, thiserror::Error)]
pub(super) enum FeedError {
    #[error(
        "its stdin was closed early, because it stopped reading while other tasks were 64 MiB ahead"
    )]
    Stalled,
    #[error("it was killed, because its stdin could not be continued: {0}")]
    Lost(#[from] io::Error),
}

impl Input {
    /// Opens or creates the input at `path` for the tasks with these ranks.
    pub(super) fn open(path: &Path, ranks: &[u32]) -> io::Result<Input> {
        let file = open_private(path)?;
        let end_marker = path.with_extension("end");
        let state = State {
            stored: file.metadata()?.len(),
            is_complete: end_marker.exists(),
            readers: ranks.iter().map(|rank| (*rank, 0)).collect(),
            ..State::default()
        };
        Ok(Input {
            file,
            end_marker,
            state: watch::Sender::new(state),
        })
    }

    /// Removes the files of the input at `path`.
    pub(super) fn remove(path: &Path) {
        if std::fs::remove_file(path).is_ok() {
            let _ = std::fs::remove_file(path.with_extension("end"));
        }
    }

    /// Stores the bytes of a chunk that are new.
    pub(super) fn append(&self, chunk: &StepInput) -> io::Result<()> {
        let (stored, is_complete) = {
            let state = self.state.borrow();
            (state.stored, state.is_complete)
        };
        if is_complete {
            return Ok(());
        }
        let known = stored.checked_sub(chunk.offset).ok_or_else(|| {
            let message = format!("input from offset {stored} to {} is missing", chunk.offset);
            io::Error::new(io::ErrorKind::InvalidInput, message)
        })?;
        let new = chunk.data.get(known as usize..).unwrap_or_default();
        self.file.write_all_at(new, stored)?;
        if chunk.last {
            File::create(&self.end_marker)?;
        }
        self.update(|state| {
            state.stored += new.len() as u64;
            state.is_complete = chunk.last;
        });
        Ok(())
    }

    pub(super) fn is_for(&self, rank: u32) -> bool {
        self.state.borrow().readers.contains_key(&rank)
    }

    /// The task with this rank reads no more.
    pub(super) fn leave(&self, rank: u32) {
        self.update(|state| {
            state.readers.remove(&rank);
        });
    }

    fn advance(&self, rank: u32, offset: u64) {
        self.update(|state| {
            state.readers.insert(rank, offset);
            state.read = state.read.max(offset);
        });
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            change(state);
            if state.slowest() >= state.released + RELEASE_UNIT {
                state.released = state.slowest();
                punch(&self.file, state.released);
            }
        });
    }

    /// The bytes from an offset on, once there are any. Empty at the end of the input.
    async fn next(&self, offset: u64) -> io::Result<Vec<u8>> {
        until(&self.state, |it| it.stored > offset || it.is_complete).await;
        let length = self.state.borrow().stored.saturating_sub(offset);
        let mut data = vec![0; length.min(CHUNK as u64) as usize];
        self.file.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    /// Writes the input to the pipe of a task, until the input ends or the task closes the pipe.
    pub(super) async fn feed(&self, rank: u32, task_dir: &Path) -> Result<(), FeedError> {
        let Some(mut pipe) = InputPipe::open(task_dir).await? else {
            return Ok(());
        };
        loop {
            let offset = pipe.offset();
            self.advance(rank, offset);
            let data = self.next(offset).await?;
            if data.is_empty() {
                return Ok(());
            }
            let stalled = async {
                until(&self.state, |it| it.stored - offset > LAG_MAX).await;
                tokio::time::sleep(STALL_MAX).await;
            };
            tokio::select! {
                biased;
                ready = pipe.writable() => ready?,
                () = stalled => return Err(FeedError::Stalled),
            }
            if !pipe.write(&data).await? {
                return Ok(());
            }
        }
    }

    /// Types the input into the terminal of a task.
    pub(super) async fn feed_terminal(&self, rank: u32, terminal: &Terminal) -> io::Result<()> {
        let mut offset = 0;
        loop {
            let data = self.next(offset).await?;
            if data.is_empty() {
                return terminal.write(&[END_OF_FILE]).await;
            }
            terminal.write(&data).await?;
            offset += data.len() as u64;
            self.advance(rank, offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::process::shim;

    fn chunk(offset: u64, data: &[u8], last: bool) -> StepInput {
        StepInput {
            offset,
            data: data.to_vec(),
            last,
        }
    }

    /// Gives a task directory a pipe, as a shim does.
    fn task(dir: &Path) -> (io::PipeReader, io::PipeWriter) {
        let (read, write) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", write.as_raw_fd());
        std::os::unix::fs::symlink(path, dir.join(shim::INPUT)).unwrap();
        (read, write)
    }

    #[tokio::test]
    async fn a_task_gets_every_byte_once_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.input");
        let (mut read, write) = task(dir.path());
        let input = Input::open(&path, &[0]).unwrap();
        input.append(&chunk(0, b"one ", false)).unwrap();
        tokio::select! {
            fed = input.feed(0, dir.path()) => panic!("{fed:?}"),
            () = until(&input.state, |state| state.read == 4) => {}
        }
        let input = Input::open(&path, &[0]).unwrap();
        assert!(input.append(&chunk(5, b"gap", false)).is_err());
        input.append(&chunk(0, b"one two", true)).unwrap();
        input.feed(0, dir.path()).await.unwrap();
        drop(write);
        let mut text = String::new();
        read.read_to_string(&mut text).unwrap();
        assert_eq!(text, "one two");
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_never_reads_holds_the_others_back_only_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.input");
        let _pipe = task(dir.path());
        File::create(&path).unwrap().set_len(2 * LAG_MAX).unwrap();
        let input = Input::open(&path, &[0]).unwrap();
        assert_eq!(input.state.borrow().accepted(), LAG_MAX);
        let fed = input.feed(0, dir.path()).await;
        assert!(matches!(fed, Err(FeedError::Stalled)), "{fed:?}");
        input.leave(0);
        assert_eq!(input.state.borrow().accepted(), 2 * LAG_MAX);
    }
}
