//! Reads the signals for which a bash process has a trap.

use std::path::Path;

use py_spy::binary_parser::parse_binary;

use crate::memory::Memory;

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
    let read = |name: &str| {
        let bytes = std::fs::read(format!("/proc/{pid}/{name}")).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    let stat = read("stat")?;
    // `startcode` is field 26, and the name is field 2.
    let code: u64 = stat.rsplit_once(") ")?.1.split(' ').nth(23)?.parse().ok()?;
    read("maps")?.lines().find_map(|line| {
        let mut addresses = line.split(['-', ' ']).map(|it| u64::from_str_radix(it, 16));
        let (start, end) = (addresses.next()?.ok()?, addresses.next()?.ok()?);
        (start..end).contains(&code).then_some((start, end))
    })
}
