//! The node's lease, as a shim reads it from the lease file.
//!
//! The shim kills its task when the lease expires. Should the shim be stopped then, a timer of the
//! kernel kills the shim, and with that its [guard](super::guard) kills the task.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::time::TimeSpec;
use nix::sys::timer::Timer;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use crate::os::clock;

/// Time after the lease until the kernel kills a shim that has not reacted. Well within the default
/// fencing time.
const OVERDUE: Duration = Duration::from_secs(2);
/// Shortest time between two reads of the file.
const READ_MIN_NS: u64 = 100_000_000;

/// See the module.
#[derive(Debug)]
pub(crate) struct Lease {
    file: File,
    /// Wakes the shim.
    alarm: TimerFd,
    /// Kills the shim.
    watchdog: Timer,
}

impl Lease {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let kill = SigEvent::new(SigevNotify::SigevSignal {
            signal: Signal::SIGKILL,
            si_value: 0,
        });
        Ok(Self {
            file: File::open(path).map_err(named)?,
            alarm: TimerFd::new(
                ClockId::CLOCK_BOOTTIME,
                TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK,
            )?,
            watchdog: Timer::new(nix::time::ClockId::CLOCK_BOOTTIME, kill)?,
        })
    }

    /// Becomes readable when [`Lease::keep`] is due.
    pub(super) fn alarm(&self) -> BorrowedFd<'_> {
        self.alarm.as_fd()
    }

    /// Whether the lease has expired.
    pub(crate) fn has_passed(&self) -> bool {
        self.deadline_ns() <= clock::boottime_ns()
    }

    /// Sets both timers by the current deadline. False: the lease has expired, or cannot be
    /// enforced.
    pub(super) fn keep(&mut self) -> bool {
        let (deadline_ns, now_ns) = (self.deadline_ns(), clock::boottime_ns());
        if deadline_ns <= now_ns {
            return false;
        }
        // Halfway, so that a busy host has that long to let the shim see a renewal.
        let pause_ns = ((deadline_ns - now_ns) / 2).max(READ_MIN_NS);
        let wake = Duration::from_nanos(deadline_ns.min(now_ns.saturating_add(pause_ns)));
        let kill = Duration::from_nanos(deadline_ns) + OVERDUE;
        let at = |time| Expiration::OneShot(TimeSpec::from_duration(time));
        let absolute = TimerSetTimeFlags::TFD_TIMER_ABSTIME;
        self.alarm.set(at(wake), absolute).is_ok() && self.watchdog.set(at(kill), absolute).is_ok()
    }

    fn deadline_ns(&self) -> u64 {
        let mut bytes = [0; 8];
        match self.file.read_exact_at(&mut bytes, 0) {
            Ok(()) => u64::from_le_bytes(bytes),
            Err(_) => 0,
        }
    }
}
