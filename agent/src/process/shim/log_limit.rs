//! Keeps a task's output from filling the node's disk.
//!
//! Each stream may use a part of the space that is still free ([`Room::most_bytes`]), so the bound
//! holds for any number of tasks and jobs. When a stream is over its limit, the shim pauses the
//! task for as long as the copier makes progress. If the share hangs or there is none, the oldest
//! output is left out and the task continues.

use std::fs::File;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::protocol::{Stream, TaskSpec};
use crate::os::processes::{Process, signal_all};
use crate::process::log_gaps::{self, Accepted, KEPT, Room, first_byte};

/// How long a task is paused for a share that takes nothing.
const PATIENCE: Duration = Duration::from_secs(5);
/// Bytes per second that a task is assumed to write at most. This decides how often the disk is
/// checked.
const FASTEST: u64 = 8 << 30;
/// The shortest and the longest time between two checks.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));

/// The limits of one task's streams.
pub(super) struct LogLimit {
    spools: Vec<Spool>,
    next: Instant,
    /// Of all spools at the last check.
    length: u64,
    /// The processes that are paused now.
    paused: Option<Vec<Process>>,
}

/// What frees the old bytes of a spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consumer {
    /// The copier, once they are on the share.
    Share,
    /// The agent, once it has sent them to the caller of `trainyard-run`. They are never left out.
    Caller,
    Nothing,
}

struct Spool {
    file: File,
    consumer: Consumer,
    accepted: Accepted,
    /// Its first byte, and since when that has not moved although the spool is over its limit.
    stuck: Option<(u64, Instant)>,
}

impl LogLimit {
    /// The output of steps is limited by the relay, and that of commands with a terminal or pipes
    /// by their reader.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        let is_step = spec.slurm.as_ref().is_some_and(|task| !task.is_script);
        let open = |stream: &Stream| {
            stream
                .spool
                .symlink_metadata()
                .ok()
                .filter(|found| found.is_file() && !is_step)?;
            let file = File::options()
                .read(true)
                .write(true)
                .open(&stream.spool)
                .ok()?;
            let consumer = match stream.share {
                Some(_) => Consumer::Share,
                None if spec.detaches => Consumer::Caller,
                None => Consumer::Nothing,
            };
            Some(Spool::new(file, consumer))
        };
        Self {
            spools: [&spec.stdout, &spec.stderr]
                .into_iter()
                .filter_map(open)
                .collect(),
            next: Instant::now(),
            length: 0,
            paused: None,
        }
    }

    /// Checks the streams if that is due, and returns the time of the next check. `is_detached`:
    /// the caller has left.
    pub(super) fn check(
        &mut self,
        now: Instant,
        is_detached: bool,
        living: impl FnOnce() -> Vec<Process>,
    ) -> Option<Instant> {
        if now < self.next {
            return Some(self.next);
        }
        let room = Room::of(&self.spools.first()?.file)?;
        let mut must_wait = false;
        for spool in &mut self.spools {
            if is_detached && spool.consumer == Consumer::Caller {
                spool.consumer = Consumer::Nothing;
            }
            must_wait |= spool.enforce(room.most_bytes(), now);
        }
        let length = self.spools.iter().map(Spool::length).sum();
        let has_grown = std::mem::replace(&mut self.length, length) != length;
        if !must_wait {
            signal_all(&self.paused.take().unwrap_or_default(), Signal::SIGCONT);
        } else if has_grown {
            // Also finds processes that were forked meanwhile. Those that the user has stopped stay
            // as they are.
            let paused = self.paused.get_or_insert_default();
            let mut running = living();
            running.retain(|process| !matches!(process.state, 'T' | 't'));
            signal_all(&running, Signal::SIGSTOP);
            running.retain(|process| paused.iter().all(|known| known.pid != process.pid));
            paused.extend(running);
        }
        let safe_ms = if must_wait {
            0
        } else {
            room.free / (FASTEST / 1_000)
        };
        self.next = now + Duration::from_millis(safe_ms).clamp(INTERVAL.0, INTERVAL.1);
        Some(self.next)
    }

    /// Applies the limits to the last output of a task that has ended.
    pub(super) fn finish(mut self) {
        self.check(self.next, false, Vec::new);
    }
}

impl Spool {
    fn new(file: File, consumer: Consumer) -> Self {
        Self {
            file,
            consumer,
            accepted: Accepted::default(),
            stuck: None,
        }
    }

    fn length(&self) -> u64 {
        self.file.metadata().map_or(0, |found| found.len())
    }

    /// Leaves out old output if necessary. Returns whether the task must wait for the consumer
    /// instead.
    fn enforce(&mut self, most: u64, now: Instant) -> bool {
        let most = match self.consumer {
            Consumer::Share => most,
            Consumer::Caller => most.max(2 * log_gaps::KEPT_FOR_CALLER),
            Consumer::Nothing => most.min(2 * KEPT),
        };
        let length = self.length();
        let first = first_byte(&self.file, 0);
        self.stuck = self.stuck.filter(|(known, _)| *known == first);
        let Some(excess) = self.accepted.excess(&self.file, length, most) else {
            return false;
        };
        let (_, since) = *self.stuck.get_or_insert((first, now));
        let waits = match self.consumer {
            Consumer::Share => now < since + PATIENCE,
            Consumer::Caller => true,
            Consumer::Nothing => false,
        };
        if !waits {
            let first = log_gaps::leave_out(&self.file, excess);
            self.stuck = Some((first, since));
        }
        waits
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn spool(consumer: Consumer) -> Spool {
        Spool::new(tempfile::tempfile().unwrap(), consumer)
    }

    fn print(spool: &mut Spool, mib: usize) {
        let output = vec![b'x'; mib << 20];
        spool.file.write_all_at(&output, spool.length()).unwrap();
    }

    #[test]
    fn a_task_waits_for_a_share_that_makes_progress_and_not_for_one_that_hangs() {
        let (mut spool, start) = (spool(Consumer::Share), Instant::now());
        print(&mut spool, 4);
        assert!(spool.enforce(2 * MIB, start));
        log_gaps::free(&spool.file, 0, MIB);
        assert!(spool.enforce(2 * MIB, start + PATIENCE));
        assert!(!log_gaps::is_left_out(&spool.file, 0));

        for _ in 0..3 {
            assert!(!spool.enforce(2 * MIB, start + 2 * PATIENCE));
            assert!(spool.file.metadata().unwrap().blocks() * 512 <= 2 * MIB);
            assert!(log_gaps::is_left_out(&spool.file, 0));
            assert!(!spool.enforce(2 * MIB, start + 2 * PATIENCE));
            print(&mut spool, 4);
        }

        // The copier is back.
        log_gaps::free(&spool.file, 0, 13 * MIB);
        assert!(spool.enforce(2 * MIB, start + 3 * PATIENCE));
    }

    #[test]
    fn output_for_a_caller_is_never_left_out() {
        let (mut spool, start) = (spool(Consumer::Caller), Instant::now());
        print(&mut spool, 34);
        assert!(spool.enforce(MIB, start) && spool.enforce(MIB, start + 100 * PATIENCE));
        assert_eq!(first_byte(&spool.file, 0), 0);
    }

    #[test]
    fn a_quiet_task_loses_nothing_when_the_disk_fills() {
        let (mut spool, now) = (spool(Consumer::Nothing), Instant::now());
        print(&mut spool, 4);
        assert!(!spool.enforce(100 * MIB, now));
        spool
            .file
            .write_all_at(b"one more line\n", 4 * MIB)
            .unwrap();
        assert!(!spool.enforce(MIB, now));
        assert_eq!(first_byte(&spool.file, 0), 0);
    }

    #[test]
    fn a_log_keeps_its_space_when_the_disk_fills() {
        let (mut spool, now) = (spool(Consumer::Nothing), Instant::now());
        print(&mut spool, 20);
        assert!(!spool.enforce(100 * MIB, now));
        for written in [2, 4] {
            print(&mut spool, 2);
            assert!(!spool.enforce(MIB, now));
            assert_eq!(first_byte(&spool.file, 0), written * MIB);
        }
    }
}
