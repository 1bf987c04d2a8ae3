//! Reads the signals for which a bash process has a trap.

use std::path::Path;

use py_spy::binary_parser::parse_binary;

use crate::memory::Memory;
use crate::process;

/// The trapped signals: bit 0 is signal 1. `None`: the process is not bash, or cannot be read.
pub(crate) fn trapped_signals(pid: i32) -> Option<u32> {
    let (start, end) = code_mapping(pid)?;
    let program = parse_binary(Path::new(&format!("/proc/{pid}/exe")), start, end - start).ok()?;
    // Bash exports this array for loadable builtins. Each entry is SIG_DFL, SIG_IGN or a command.
    let list = *program.symbols.get("trap_list")?;
    (1..32).try_fold(0, |trapped, signal| {
        let is_command = Memory(pid).word(list, 8 * signal)? > libc::SIG_IGN as u64;
        Some(trapped | u32::from(is_command) << (signal - 1))
    })
}

/// The start and the end of the mapping that contains the program's own code.
fn code_mapping(pid: i32) -> Option<(u64, u64)> {
    let code = process::stat(pid, pid)?.startcode;
    let mut ranges = process::mappings(pid).into_iter().map(|(range, _)| range);
    let range = ranges.find(|range| range.contains(&code))?;
    Some((range.start, range.end))
}
