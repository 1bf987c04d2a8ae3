//! Follows the spool files of a task and copies them to the job's stdouterr directory.
//!
//! The copier is a separate process that runs as the job's user, so a hung share blocks nothing
//! else. It must never touch anything except the spool descriptors that it was given and the files
//! on the share.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, fstatfs};
use nix::unistd::{Pid, Uid};

use super::job_groups;
use super::protocol::TaskSpec;
use super::spool_watch::SpoolWatch;
use crate::isolation::paths::{AsUser, UserPath};
use crate::isolation::sandbox::Sandbox;
use crate::os::sys;
use crate::process::log_gaps::{self, Accepted, KEPT, Room, free, set_log_aside};

/// Longest wait for the exit of a process that has sent its report.
const EXIT_WAIT_MS: u16 = 500;
/// Most bytes moved by one write.
const CHUNK_BYTES: usize = 256 * 1024;
/// Bytes between two checks of the node's disk.
const CHECK_BYTES: u64 = 256 * 1024;
/// Shortest time between two passes: many small lines become one write on the share.
const PASS_INTERVAL: Duration = Duration::from_millis(50);
/// Time until a failed write is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(1_000);

/// Longest time for the last bytes, as a multiple of the deadline, of a share that is slow but
/// takes them.
const SLOW_FACTOR: u32 = 12;

/// What the copier says once the task has ended: it moved a piece; it is done; it failed, and the
/// reason follows.
pub(super) const MOVED: u8 = b'.';
const DONE: u8 = b'+';
const FAILED: u8 = b'-';

/// The shim's end of a copier.
pub(super) struct Copier {
    pid: i32,
    /// Closed to say that the task has ended.
    control: OwnedFd,
    /// What it says; see [`MOVED`].
    report: File,
}

impl Copier {
    /// Starts a copier if any stream has a file on a share. The process must have one thread.
    /// `closed`: descriptors that the copier must not keep open.
    pub(super) fn start(
        spec: &TaskSpec,
        closed: &[RawFd],
    ) -> io::Result<Option<(Self, SpoolWatch)>> {
        let mut streams = Vec::new();
        for stream in [&spec.stdout, &spec.stderr] {
            if let Some(share) = &stream.share {
                // Opened now: the user cannot reach the spool by its path.
                let spool = File::options().read(true).write(true).open(&stream.spool)?;
                streams.push(Copy {
                    spool,
                    share: share.clone(),
                    target: None,
                    copied: 0,
                    checked: 0,
                    freed: 0,
                    accepted: Accepted::default(),
                    kept: KEPT,
                });
            }
        }
        if streams.is_empty() {
            return Ok(None);
        }
        let mut watch = SpoolWatch::new();
        let copier = Self::fork(spec, closed, None, |user, control, report| {
            let user = user?;
            let open = |path: &UserPath| open_target(&user, path, spec.attempt);
            follow(&mut streams, &mut watch, control, report, &open)
        });
        Ok(Some((copier?, watch)))
    }

    /// Runs `work` in a new process, as the job's user, in the job's cgroups and in `sandbox`. It
    /// gets the pipe that is closed when the task has ended, and the one for its report.
    pub(super) fn fork(
        spec: &TaskSpec,
        closed: &[RawFd],
        sandbox: Option<&Sandbox>,
        work: impl FnOnce(Result<AsUser<'_>, String>, &OwnedFd, &File) -> Result<(), String>,
    ) -> io::Result<Self> {
        let (control_read, control) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
        let (report, report_write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
        let inside = job_groups::fork_inside(spec);
        let pid = inside.map_or_else(sys::fork_unseen, Ok)?;
        if pid == 0 {
            for descriptor in closed {
                // SAFETY: this process exits without using or dropping the descriptor's owner.
                #[allow(unsafe_code)]
                unsafe {
                    libc::close(*descriptor);
                }
            }
            drop(control);
            drop(report);
            let mut report = File::from(report_write);
            let sandbox = sandbox.filter(|_| Uid::effective().is_root());
            let user = job_groups::join(spec, inside.is_some())
                .and_then(|()| sandbox.map_or(Ok(()), |sandbox| sandbox.enter(&spec.user)))
                .and_then(|()| AsUser::permanently(&spec.copy_as))
                .map_err(|error| format!("cannot write the output as part of the job: {error}"));
            let _ = match work(user, &control_read, &report) {
                Ok(()) => report.write_all(&[DONE]),
                Err(message) => report.write_all(&[&[FAILED], message.as_bytes()].concat()),
            };
            std::process::exit(0);
        }
        Ok(Self {
            pid,
            control,
            report: File::from(report),
        })
    }

    /// Gives a relay one short line for the task's stderr.
    pub(super) fn notify(&self, line: &str) {
        let _ = nix::unistd::write(&self.control, line.as_bytes());
    }

    /// Process id, to be left alone when the task is killed.
    pub(super) fn pid(&self) -> i32 {
        self.pid
    }

    /// Lets it bring the last bytes; what the share lacks afterwards is the error. The deadline is
    /// for each piece, so that a slow share gets everything and one that hangs delays nothing for
    /// long.
    pub(super) fn finish(self, deadline: Duration) -> Result<(), String> {
        let process = sys::pidfd_open(self.pid);
        let result = self.read_report(deadline);
        if let Ok(process) = process {
            // The job's cgroups can be removed only after it has left them.
            let _ = poll(
                &mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)],
                EXIT_WAIT_MS,
            );
        }
        result
    }

    fn read_report(mut self, deadline: Duration) -> Result<(), String> {
        drop(self.control);
        let last = Instant::now() + deadline * SLOW_FACTOR;
        let mut buffer = [0; 4096];
        loop {
            let end = last.min(Instant::now() + deadline);
            let mut fds = [PollFd::new(self.report.as_fd(), PollFlags::POLLIN)];
            match poll(&mut fds, timeout_until(end)) {
                Err(nix::errno::Errno::EINTR) => continue,
                Ok(0) => {
                    // The copier may hang in the kernel, so it is not awaited.
                    let _ = kill(Pid::from_raw(self.pid), Signal::SIGKILL);
                    return Err(format!(
                        "the share did not accept the last bytes within {} ms",
                        deadline.as_millis()
                    ));
                }
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            }
            let length = self
                .report
                .read(&mut buffer)
                .map_err(|error| error.to_string())?;
            let said = &buffer[..length];
            let news = said
                .iter()
                .position(|byte| *byte != MOVED)
                .map(|at| &said[at..]);
            match news {
                Some([DONE, ..]) => return Ok(()),
                Some([_, reason @ ..]) => return Err(String::from_utf8_lossy(reason).into_owned()),
                Some([]) | None if length > 0 => {}
                Some([]) | None => {
                    return Err("the process that copies to the share was killed".to_owned());
                }
            }
        }
    }
}

/// Opens a file on the share.
type Open<'a> = &'a dyn Fn(&UserPath) -> io::Result<File>;

/// One stream.
struct Copy {
    spool: File,
    share: UserPath,
    target: Option<File>,
    copied: u64,
    /// The value of `copied` when the disk was last checked.
    checked: u64,
    /// The number of bytes that were freed at the start of the spool.
    freed: u64,
    /// Most bytes that stay in the spool once they are copied.
    kept: u64,
    accepted: Accepted,
}

/// Copies until the task has ended and everything is on the share, or the last try failed.
fn follow(
    streams: &mut [Copy],
    watch: &mut SpoolWatch,
    control: &OwnedFd,
    report: &File,
    open: Open<'_>,
) -> Result<(), String> {
    let mut ended = false;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let told = ended.then_some(report);
        let outcome = streams
            .iter_mut()
            .try_for_each(|stream| stream.pass(&mut buffer, told, open));
        if ended {
            return outcome.and_then(|()| streams.iter().try_for_each(Copy::settle));
        }
        // A pause in which only the end of the task counts.
        let failed = outcome.is_err();
        let pause = if failed {
            RETRY_INTERVAL
        } else {
            PASS_INTERVAL
        };
        ended = wait(&[control.as_fd()], Some(pause));
        if !ended && !failed {
            let fds: Vec<_> = watch
                .events()
                .into_iter()
                .chain([control.as_fd()])
                .collect();
            wait(&fds, watch.longest_wait());
            // Events before this point are covered by the next pass.
            watch.drain();
        }
    }
}

/// Waits until one of the descriptors is ready. False: the time is up.
fn wait(fds: &[std::os::fd::BorrowedFd<'_>], limit: Option<Duration>) -> bool {
    let mut fds: Vec<_> = fds
        .iter()
        .map(|fd| PollFd::new(*fd, PollFlags::POLLIN))
        .collect();
    let limit = limit.map_or(PollTimeout::NONE, |limit| {
        timeout_until(Instant::now() + limit)
    });
    matches!(poll(&mut fds, limit), Ok(ready) if ready > 0)
}

impl Copy {
    /// Copies the spool's new bytes, and reports progress after each block.
    fn pass(
        &mut self,
        buffer: &mut [u8],
        told: Option<&File>,
        open: Open<'_>,
    ) -> Result<(), String> {
        let failed = |error: io::Error| format!("{}: {error}", self.share);
        let target = match &mut self.target {
            Some(target) => target,
            None => self.target.insert(open(&self.share).map_err(failed)?),
        };
        loop {
            // The copy gets the same gap as the spool, and the notice that follows it.
            let read = log_gaps::read_after_gap(&self.spool, buffer, self.copied);
            let length;
            (self.copied, length) = read.map_err(failed)?;
            if length == 0 {
                return Ok(());
            }
            if let Err(error) = target.write_all_at(&buffer[..length], self.copied) {
                return Err(failed(error));
            }
            self.copied += length as u64;
            if let Some(mut told) = told {
                let _ = told.write_all(&[MOVED]);
            }
            if self.copied < self.checked + CHECK_BYTES {
                continue;
            }
            self.checked = self.copied;
            let room = Room::of(&self.spool);
            let kept = self.kept.min(room.map_or(u64::MAX, Room::most_bytes) / 4);
            if self.copied >= self.freed + 2 * kept {
                if is_remote(target) {
                    target.sync_data().map_err(failed)?;
                }
                // Whole pages, because the rest of a page would be read as zeros.
                let end = (self.copied - kept) / CHECK_BYTES * CHECK_BYTES;
                free(&self.spool, self.freed, end);
                self.freed = end;
            }
            // A log directory on the disk of the spool must not fill it either.
            if let Some(most) = room.map(Room::most_bytes_of_copy)
                && !is_remote(target)
                && is_on_same_disk(&self.spool, target)
                && let Some(excess) = self.accepted.excess(target, self.copied, most)
            {
                log_gaps::leave_out(target, excess);
            }
        }
    }

    /// On a network file system an error may come as late as the flush.
    fn settle(&self) -> Result<(), String> {
        let Some(target) = &self.target else {
            return Ok(());
        };
        if !is_remote(target) {
            return Ok(());
        }
        target
            .sync_data()
            .map_err(|error| format!("{}: {error}", self.share))
    }
}

fn is_on_same_disk(one: &File, other: &File) -> bool {
    let device = |file: &File| file.metadata().ok().map(|found| found.dev());
    device(one) == device(other)
}

/// Makes the file on the share. From the second attempt on, an older file is kept under another
/// name.
fn open_target(user: &AsUser<'_>, path: &UserPath, attempt: u32) -> io::Result<File> {
    let (directory, name) = path.split().ok_or(io::ErrorKind::InvalidInput)?;
    let directory = user.open_own_directory(&directory)?;
    // A node that returns to an elastic attempt finds its own log, not the previous attempt's.
    if attempt > 1 && !log_gaps::is_set_aside(&directory, name, attempt - 1) {
        set_log_aside(&directory, name, attempt - 1)?;
    }
    let file = user.open_log(&directory, name)?;
    // ext4 flushes a truncated file when it is closed, and NFS needs a request for the truncation.
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    // An object store's mount sends a file that was opened for appending while it is still open.
    if fstatfs(&file).is_ok_and(|found| found.filesystem_type() == FUSE_SUPER_MAGIC) {
        let _ = File::options()
            .append(true)
            .open(format!("/proc/self/fd/{}", file.as_raw_fd()));
    }
    Ok(file)
}

/// Whether the file is on NFS, SMB or FUSE rather than on a local disk.
pub(super) fn is_remote(file: &File) -> bool {
    const REMOTE: [i64; 6] = [
        0x6969,
        0xFF53_4D42,
        0xFE53_4D42,
        0x6573_5546,
        0x0BD0_0BD0,
        0x00C3_6400,
    ];
    fstatfs(file).is_ok_and(|stat| {
        #[allow(clippy::unnecessary_cast)] // The type differs between architectures.
        let kind = stat.filesystem_type().0 as i64;
        REMOTE.contains(&kind)
    })
}

/// For `poll`: whole milliseconds until then, rounded up.
pub(super) fn timeout_until(end: Instant) -> PollTimeout {
    let left = end.saturating_duration_since(Instant::now());
    let millis = left.as_millis() + u128::from(!left.subsec_nanos().is_multiple_of(1_000_000));
    PollTimeout::try_from(i32::try_from(millis).unwrap_or(i32::MAX)).unwrap_or(PollTimeout::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copier that says these words, each after a pause in milliseconds, and then ends.
    fn says(words: &'static [(u64, &[u8])]) -> (Copier, std::process::Child) {
        let (control_read, control) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).unwrap();
        let (report, report_write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).unwrap();
        std::thread::spawn(move || {
            let mut report = File::from(report_write);
            for (pause, word) in words {
                std::thread::sleep(Duration::from_millis(*pause));
                report.write_all(word).unwrap();
            }
            drop(control_read);
        });
        let process = std::process::Command::new("sleep")
            .arg("100")
            .spawn()
            .unwrap();
        let pid = i32::try_from(process.id()).unwrap();
        let report = File::from(report);
        (
            Copier {
                pid,
                control,
                report,
            },
            process,
        )
    }

    fn finish(words: &'static [(u64, &[u8])]) -> Result<(), String> {
        let (copier, mut process) = says(words);
        let result = copier.finish(Duration::from_millis(400));
        process.kill().unwrap();
        process.wait().unwrap();
        result
    }

    #[test]
    fn the_deadline_is_for_each_piece() {
        assert_eq!(finish(&[(250, b"."), (250, b".."), (250, b".+")]), Ok(()));
        assert!(
            finish(&[(0, b"."), (1_000, b"+")])
                .unwrap_err()
                .contains("within 400 ms")
        );
    }

    #[test]
    fn a_reason_and_a_sudden_death_are_no_success() {
        assert_eq!(finish(&[(0, b"..-disk full")]), Err("disk full".to_owned()));
        assert_eq!(
            finish(&[(0, b"..")]),
            Err("the process that copies to the share was killed".to_owned())
        );
    }

    #[test]
    fn copied_output_is_freed_on_the_node() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let text: Vec<u8> = (0..4_u32 << 20)
            .map(|byte| byte.to_le_bytes()[0] | 1)
            .collect();
        std::fs::write(dir.path().join("spool"), &text).unwrap();
        let spool = File::options()
            .read(true)
            .write(true)
            .open(dir.path().join("spool"))
            .unwrap();
        let mut stream = Copy {
            spool,
            share: dir.path().join("share").into(),
            target: None,
            copied: 0,
            checked: 0,
            freed: 0,
            accepted: Accepted::default(),
            kept: 1 << 20,
        };
        let own = crate::os::user::Credentials::own();
        let user = AsUser::permanently(&own).unwrap();
        let open = |path: &UserPath| open_target(&user, path, 1);
        stream.pass(&mut vec![0; CHUNK_BYTES], None, &open).unwrap();
        assert_eq!(std::fs::read(dir.path().join("share")).unwrap(), text);
        let left = stream.spool.metadata().unwrap();
        assert_eq!(left.len(), 4 << 20);
        assert!(left.blocks() * 512 <= 2 << 20, "{} blocks", left.blocks());
        assert!(crate::process::log_gaps::is_freed(&stream.spool, 0));
        assert!(!crate::process::log_gaps::is_freed(
            &stream.spool,
            stream.freed
        ));
    }
}
