//! Tells the threads of libraries such as NCCL from those that run Python code.
//!
//! Python knows its threads by their `pthread_t`, which is the address of the C library's record
//! of the thread. The kernel knows where that record keeps its list of robust locks. This matches
//! the two in every release of Python and in any PID namespace, even while a thread runs.

use std::collections::BTreeSet;

use crate::waits::thread_ids;

/// The C library's record of a thread is smaller than this.
const RECORD_BYTES: u64 = 4_096;

/// The threads of the process that are certainly none of `python_threads`.
pub(crate) fn threads(pid: i32, python_threads: &[u64]) -> BTreeSet<i32> {
    let is_python = |list: u64| {
        let mut records = python_threads.iter();
        records.any(|record| list.wrapping_sub(*record) < RECORD_BYTES)
    };
    thread_ids(pid)
        .filter(|id| robust_list(*id).is_some_and(|list| !is_python(list)))
        .collect()
}

/// `None` if the thread has no list, as with musl.
#[allow(unsafe_code)] // Neither nix nor rustix has this call.
fn robust_list(thread: i32) -> Option<u64> {
    let (mut list, mut length) = (0_usize, 0_usize);
    // SAFETY: the kernel writes an address and a size, and both variables have that width.
    let status = unsafe {
        libc::syscall(
            libc::SYS_get_robust_list,
            thread,
            &raw mut list,
            &raw mut length,
        )
    };
    (status == 0 && list != 0).then_some(list as u64)
}
