//! Recognises silent work by the counters of whole processes.
//!
//! CPU time alone shows nothing, because a rank spins while it waits in a collective. Saving
//! writes, evaluating reads and allocates, and compiling starts processes. The rates are above
//! those of heartbeats and monitoring threads.

use std::collections::BTreeMap;

use trainyard_runtime::proc;

use crate::os::processes::Process;

/// Rates for each second that count as work.
const WRITTEN_BYTES: u64 = 16 << 10;
pub(super) const READ_BYTES: u64 = 256 << 10;
const PAGE_FAULTS: u64 = 1_000;
const CPU_TICKS: u64 = 20;
/// No monitor reaches this multiple of the rates, although one that writes to a database may reach
/// the rates.
const HEAVY: u64 = 4;
/// Polling a file reads less than this in each call.
const BYTES_PER_READ: u64 = 512;
/// How often output may be copied on its way to the log, as by `tee`.
const LOG_COPIES: u64 = 4;
/// Rates are computed over at least and at most this many milliseconds.
const WINDOW_MS: (u64, u64) = (500, 30_000);

/// The counters of one process. Those of input and output include the children that it has waited
/// for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counters {
    written: u64,
    read: u64,
    reads: u64,
    faults: u64,
    child_ticks: u64,
}

/// By process ID and start time.
pub(super) type Sample = BTreeMap<(i32, u64), Counters>;

/// What processes did between two samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Activity {
    pub(super) has_worked: bool,
    pub(super) is_heavy: bool,
    /// They wrote more than their logs, which may also be copies of them.
    pub(super) may_have_written: bool,
}

pub(super) fn sample(processes: &[Process]) -> Sample {
    let counters = |process: &Process| {
        let stat = proc::stat(process.pid)?;
        let io = proc::text(format_args!("{}/io", process.pid)).unwrap_or_default();
        let count = |name| proc::number(&io, name).unwrap_or(0);
        let counters = Counters {
            written: count("wchar:"),
            read: count("rchar:"),
            reads: count("syscr:"),
            faults: stat.minflt + stat.majflt,
            child_ticks: Process::from(stat).child_ticks,
        };
        Some(((process.pid, process.start), counters))
    };
    processes.iter().filter_map(counters).collect()
}

pub(super) fn between(
    (before, after): (&Sample, &Sample),
    elapsed_ms: u64,
    log_bytes: u64,
) -> Activity {
    let mut sum = Counters::default();
    for (process, now) in after {
        let old = before.get(process).copied().unwrap_or_default();
        sum.written += now.written.saturating_sub(old.written);
        sum.child_ticks += now.child_ticks.saturating_sub(old.child_ticks);
        let read = now.read.saturating_sub(old.read);
        if read / now.reads.saturating_sub(old.reads).max(1) >= BYTES_PER_READ {
            sum.read += read;
        }
        // Every new process has page faults, even the `sleep` of a loop that waits.
        if before.contains_key(process) {
            sum.faults = sum.faults.max(now.faults.saturating_sub(old.faults));
        }
    }
    let window_ms = elapsed_ms.clamp(WINDOW_MS.0, WINDOW_MS.1);
    let exceeds = |count: u64, rate: u64| count >= rate * window_ms / 1_000;
    let written = sum
        .written
        .saturating_sub(log_bytes.saturating_mul(LOG_COPIES));
    let reaches = |times: u64| {
        exceeds(written, times * WRITTEN_BYTES)
            || exceeds(sum.read, times * READ_BYTES)
            || exceeds(sum.faults, times * PAGE_FAULTS)
            || exceeds(sum.child_ticks, times * CPU_TICKS)
    };
    Activity {
        has_worked: reaches(1),
        is_heavy: reaches(HEAVY),
        may_have_written: sum.written > log_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn works(change: fn(&mut Counters), log_bytes: u64) -> bool {
        let mut counters = Counters::default();
        let before = Sample::from([((1, 1), counters)]);
        change(&mut counters);
        let after = Sample::from([((1, 1), counters)]);
        between((&before, &after), 1_000, log_bytes).has_worked
    }

    #[test]
    fn saving_loading_and_compiling_are_work() {
        assert!(works(|it| it.written = 1 << 20, 100));
        assert!(works(|it| (it.read, it.reads) = (1 << 20, 16), 0));
        assert!(works(|it| it.faults = 5_000, 0));
        assert!(works(|it| it.child_ticks = 50, 0));
    }

    #[test]
    fn polling_and_logging_are_not() {
        assert!(!works(|it| (it.read, it.reads) = (1 << 20, 1 << 18), 0));
        assert!(!works(|it| it.written = 1 << 20, 1 << 20));
        assert!(!works(|it| (it.written, it.child_ticks) = (200, 1), 0));
    }

    #[test]
    fn the_counters_of_a_real_process_are_read() {
        let own = crate::os::processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
        let counters = sample(&[own]).into_values().next().unwrap();
        assert!(counters.faults > 0 && counters.read > 0, "{counters:?}");
    }
}
