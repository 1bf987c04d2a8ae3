//! The output files of a step's task: reads them by offset, frees what the client has confirmed,
//! and fills them from a terminal.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::unistd::{Whence, lseek};
use trainyard_proto::v1::{StepOffsets, StepOutput, step_event::Kind};

use crate::attempt::input_pipe::until_stored;
use crate::launch::{PRIVATE_STDERR, PRIVATE_STDOUT};
use crate::os::file::append_private;
use crate::os::terminal::Terminal;

/// Maximum size of a chunk of input or output.
pub(super) const CHUNK: usize = 64 << 10;
/// Unconfirmed output of a terminal at which it is no longer read.
const TERMINAL_BACKLOG_MAX: u64 = 64 << 20;

/// The next chunk of each stream that has one. Advances the offsets. Blocks.
pub(super) fn read(task_dir: &Path, offsets: &mut StepOffsets) -> io::Result<Vec<Kind>> {
    let rank = offsets.rank;
    let next = |name: &str, offset: &mut u64| {
        let path = task_dir.join(name);
        // A task that could not be started has no files.
        let length = path.metadata().map_or(0, |file| file.len());
        let length = length.saturating_sub(*offset).min(CHUNK as u64);
        if length == 0 {
            return Ok::<_, io::Error>(None);
        }
        let mut data = vec![0; length as usize];
        File::open(path)?.read_exact_at(&mut data, *offset)?;
        *offset += length;
        Ok(Some(StepOutput { rank, data }))
    };
    let stdout = next(PRIVATE_STDOUT, &mut offsets.stdout)?.map(Kind::Stdout);
    let stderr = next(PRIVATE_STDERR, &mut offsets.stderr)?.map(Kind::Stderr);
    Ok(stdout.into_iter().chain(stderr).collect())
}

/// Frees the disk space of the output below these offsets. Blocks.
pub(super) fn release(task_dir: &Path, offsets: &StepOffsets) {
    for (name, offset) in [
        (PRIVATE_STDOUT, offsets.stdout),
        (PRIVATE_STDERR, offsets.stderr),
    ] {
        if offset >= CHUNK as u64
            && let Ok(file) = File::options().write(true).open(task_dir.join(name))
        {
            punch(&file, offset);
        }
    }
}

/// Frees the blocks below an offset. A file system that cannot do that frees them when the step
/// ends.
pub(super) fn punch(file: &File, offset: u64) {
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let length = offset.min(file.metadata().map_or(0, |it| it.len()));
    let _ = fallocate(file, mode, 0, length.cast_signed());
}

/// Appends what a terminal shows to the task's stdout, until no process has the terminal open.
pub(super) async fn copy_terminal(terminal: &Terminal, task_dir: &Path) -> io::Result<()> {
    let mut file = append_private(&task_dir.join(PRIVATE_STDOUT))?;
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let can_release = fallocate(&file, mode, file.metadata()?.len().cast_signed(), 1).is_ok();
    let mut block = vec![0; CHUNK];
    while let length @ 1.. = terminal.read(&mut block).await? {
        let mut rest = &block[..length];
        while !rest.is_empty() {
            rest = &rest[until_stored(|| file.write(rest)).await?..];
        }
        while can_release && backlog(&file)? > TERMINAL_BACKLOG_MAX {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Bytes after the hole at the start of a file.
fn backlog(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let first = lseek(file, 0, Whence::SeekData).map_or(length, i64::cast_unsigned);
    Ok(length.saturating_sub(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmed_output_is_freed_and_the_rest_keeps_its_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PRIVATE_STDOUT);
        std::fs::write(&path, [vec![b'a'; 1 << 20], b"rest".to_vec()].concat()).unwrap();
        let mut offsets = StepOffsets {
            rank: 2,
            stdout: 1 << 20,
            stderr: 0,
        };
        release(dir.path(), &offsets);
        assert_eq!(backlog(&File::open(path).unwrap()).unwrap(), 4);
        let rest = StepOutput {
            rank: 2,
            data: b"rest".to_vec(),
        };
        let chunks = read(dir.path(), &mut offsets).unwrap();
        assert_eq!(chunks, [Kind::Stdout(rest)]);
        assert!(read(dir.path(), &mut offsets).unwrap().is_empty());
    }
}
