//! Finds out how threads wait: whether a busy thread only spins for other ranks or a GPU, and how
//! long a sleep is.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::ptrace;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use trainyard_shared::job::samples::Sleep;

use crate::memory::Memory;
use crate::process;

/// How often each busy thread is interrupted, for some microseconds, and the time between two
/// interruptions.
const LOOKS: usize = 12;
const LOOK_INTERVAL: Duration = Duration::from_millis(3);
const SEIZE_TRIES: usize = 5;
/// Most threads of a process that are interrupted, and whose sleep is read.
const THREADS_MAX: usize = 8;
const SLEEPERS_MAX: usize = 512;
/// Starts of the names of the libraries that spin while they wait. A thread in any other library
/// counts as computing.
const SPINNING: [(&str, &[&str]); 3] = [
    (
        "the GPU driver",
        &["libcuda.", "libhsa-runtime", "libamdhip"],
    ),
    ("NCCL", &["libnccl", "librccl"]),
    (
        "MPI",
        &[
            "libmpi",
            "libopen-pal",
            "mca_",
            "libucp",
            "libucs",
            "libuct",
            "libfabric",
            "libpsm",
            "libevent",
            "libmlx",
        ],
    ),
];
/// Code that both spinning and computing threads call.
const SHARED: [&str; 5] = ["libc.so", "libc-", "libpthread", "ld-", "[vdso]"];
const EPOLL: &[libc::c_long] = &[
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
];

/// What the kernel shows of a thread that does not run.
pub(crate) struct Call {
    /// -1: it is not in a system call.
    pub(crate) number: libc::c_long,
    /// The arguments, the stack pointer and the instruction pointer.
    pub(crate) registers: Vec<u64>,
}

pub(crate) fn call(pid: i32, thread: i32) -> Option<Call> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{thread}/syscall")).ok()?;
    let mut words = text.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let registers = words.map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
    Some(Call {
        number,
        registers: registers.collect::<Option<_>>()?,
    })
}

/// The sleeps of the threads other than the main thread. `is_pausing` applies to all of them,
/// because Python does not always know their IDs.
pub(crate) fn other_sleeps(pid: i32, is_pausing: bool) -> BTreeMap<i32, Sleep> {
    thread_ids(pid)
        .filter(|id| *id != pid)
        .filter_map(|id| Some((id, sleep(pid, id, is_pausing)?)))
        .collect()
}

/// The sleep of a thread, as in `sleep` or `time.sleep`. `is_pausing`: a wait with a timeout is a
/// sleep too.
pub(crate) fn sleep(pid: i32, thread: i32, is_pausing: bool) -> Option<Sleep> {
    let call = call(pid, thread)?;
    let ms = |address: u64, fractions_per_ms: u64| {
        let (seconds, fraction) = (Memory(pid).word(address, 0)?, Memory(pid).word(address, 8)?);
        Some(
            seconds
                .saturating_mul(1_000)
                .saturating_add(fraction / fractions_per_ms),
        )
    };
    let until = |clock: ClockId, time: u64| {
        let now = Duration::from(clock_gettime(clock).ok()?);
        let now_ms = u64::try_from(now.as_millis()).ok()?;
        Some(Sleep::Remaining(
            ms(time, 1_000_000)?.saturating_sub(now_ms),
        ))
    };
    let length = match (call.number, call.registers.as_slice()) {
        (libc::SYS_clock_nanosleep, &[clock, flags, time, ..]) if flags & 1 == 1 => {
            return until(ClockId::from_raw(clock.try_into().ok()?), time);
        }
        (libc::SYS_futex, &[_, operation, _, time, ..]) if is_pausing => {
            let clock = if operation & libc::FUTEX_CLOCK_REALTIME as u64 == 0 {
                ClockId::CLOCK_MONOTONIC
            } else {
                ClockId::CLOCK_REALTIME
            };
            return until(clock, time);
        }
        (number, &[_, _, _, timeout, ..]) if is_pausing && EPOLL.contains(&number) => {
            // -1 means no timeout.
            i32::try_from(timeout).is_ok().then_some(timeout)
        }
        (libc::SYS_clock_nanosleep, &[_, _, time, ..])
        | (libc::SYS_nanosleep, &[time, ..])
        | (libc::SYS_pselect6, &[0, _, _, _, time, ..]) => ms(time, 1_000_000),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_select, &[0, _, _, _, time, ..]) => ms(time, 1_000),
        _ => None,
    };
    length.map(Sleep::Length)
}

/// Those of the threads that no look finds computing. A look in shared code shows nothing: a
/// driver that spins spends much of its time reading the clock.
pub(crate) fn spinning(pid: i32, threads: &[i32]) -> BTreeMap<i32, String> {
    // More busy threads than that compute.
    if threads.is_empty() || threads.len() > THREADS_MAX {
        return BTreeMap::new();
    }
    let libraries = process::mappings(pid);
    let spins_in = |thread: i32| {
        let mut found = None;
        for _ in 0..LOOKS {
            std::thread::sleep(LOOK_INTERVAL);
            let Some(call) = interrupt(pid, thread) else {
                continue;
            };
            let address = call.registers.last()?;
            let (_, name) = libraries
                .iter()
                .find(|(range, _)| range.contains(address))?;
            let is_among = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
            if let Some((place, _)) = SPINNING.iter().find(|(_, starts)| is_among(starts)) {
                found = Some(*place);
            } else if is_among(&SHARED) {
                found.get_or_insert("");
            } else {
                return None;
            }
        }
        Some((thread, found?.to_owned()))
    };
    threads.iter().copied().filter_map(spins_in).collect()
}

pub(crate) fn state(pid: i32, thread: i32) -> Option<char> {
    Some(process::stat(pid, thread)?.state)
}

/// Where a running thread is. `None` if it sleeps.
fn interrupt(pid: i32, thread: i32) -> Option<Call> {
    let id = Pid::from_raw(thread);
    // Another sampler may have the thread for a moment, as when a user asks for stacks.
    let seize = |_| {
        if !matches!(state(pid, thread), Some('R' | 't')) {
            return Some(false);
        }
        let is_seized = ptrace::seize(id, ptrace::Options::empty()).is_ok();
        if !is_seized {
            std::thread::sleep(LOOK_INTERVAL);
        }
        is_seized.then_some(true)
    };
    (0..SEIZE_TRIES)
        .find_map(seize)
        .filter(|is_seized| *is_seized)?;
    // The stop is not consumed, so that the kernel resumes the thread, with any signal that came
    // first, even if this program is killed.
    let flags =
        WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
    let stop = ptrace::interrupt(id).and_then(|()| waitid(Id::Pid(id), flags));
    let found = call(pid, thread);
    match stop {
        Ok(WaitStatus::PtraceEvent(_, signal, 0)) => ptrace::detach(id, signal).ok()?,
        Ok(_) => ptrace::detach(id, None).ok()?,
        // nix cannot name a real-time signal, so it could not pass it on.
        Err(_) => std::process::exit(1),
    }
    found
}

pub(crate) fn thread_ids(pid: i32) -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    let ids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    ids.take(SLEEPERS_MAX)
}
