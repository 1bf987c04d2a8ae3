//! Finds out from its system call what a blocked thread waits for.

use std::collections::BTreeMap;

use nix::libc;
use trainyard_shared::job::samples::Wait;

use crate::connections::{Connections, socket_inode};
use crate::memory::Memory;
use crate::waits::{call, state, thread_ids};

/// Most descriptors of one `poll` that are examined.
const POLLED_MAX: u64 = 256;

pub(crate) fn threads(pid: i32, connections: &Connections) -> BTreeMap<i32, Wait> {
    thread_ids(pid)
        .filter_map(|id| Some((id, wait(pid, id, connections)?)))
        .collect()
}

fn wait(pid: i32, thread: i32, connections: &Connections) -> Option<Wait> {
    if matches!(state(pid, thread)?, 'D' | 'T') {
        return Some(Wait::Inside);
    }
    let call = call(pid, thread)?;
    let number = match call.number {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_poll => libc::SYS_ppoll,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_select => libc::SYS_pselect6,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_pause => libc::SYS_rt_sigsuspend,
        number => number,
    };
    let descriptors = match (number, call.registers.as_slice()) {
        (libc::SYS_futex, &[_, _, _, 1..=u64::MAX, ..]) => return Some(Wait::TimedLock),
        // A sleep that continues after SIGCONT or a freeze. Its first argument is a clock.
        (libc::SYS_restart_syscall, &[0 | 1, ..]) => return Some(Wait::Inside),
        (
            libc::SYS_futex
            | libc::SYS_wait4
            | libc::SYS_waitid
            | libc::SYS_rt_sigsuspend
            | libc::SYS_ioctl
            | libc::SYS_nanosleep
            | libc::SYS_clock_nanosleep,
            _,
        )
        | (libc::SYS_pselect6, &[0, ..]) => return Some(Wait::Inside),
        (
            libc::SYS_read
            | libc::SYS_readv
            | libc::SYS_recvfrom
            | libc::SYS_recvmsg
            | libc::SYS_write
            | libc::SYS_writev
            | libc::SYS_sendto
            | libc::SYS_sendmsg
            | libc::SYS_connect,
            &[descriptor, ..],
        ) => vec![descriptor],
        (libc::SYS_ppoll, &[list, count @ ..=POLLED_MAX, ..]) => {
            let descriptor = |index| {
                Memory(pid)
                    .bytes(list, 8 * index)
                    .map(u32::from_ne_bytes)
                    .map(u64::from)
            };
            (0..count.cast_signed())
                .map(descriptor)
                .collect::<Option<_>>()?
        }
        _ => return Some(Wait::Outside),
    };
    let (mut peers, mut has_others) = (Vec::new(), false);
    for descriptor in descriptors {
        let link = std::fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).unwrap_or_default();
        match socket_inode(&link).and_then(|inode| connections.remote_end(inode)) {
            Some(end) => peers.push(end),
            None => has_others |= !link.to_string_lossy().starts_with("pipe:"),
        }
    }
    Some(match (has_others, peers.is_empty()) {
        (true, _) => Wait::Outside,
        (false, true) => Wait::Inside,
        (false, false) => Wait::Sockets(peers),
    })
}
