//! Reads the state and the memory map of a process, whose name and paths may have any bytes.

use std::ops::Range;

use procfs_core::FromRead as _;
use procfs_core::process::Stat;

pub(crate) fn stat(pid: i32, thread: i32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/task/{thread}/stat")).ok()
}

/// The addresses of each mapping, and the last word of its line: the name of its file, if any.
pub(crate) fn mappings(pid: i32) -> Vec<(Range<u64>, String)> {
    let maps = std::fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mapping = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        let address = |text| u64::from_str_radix(text, 16).ok();
        let mut words = line.trim_end_matches(" (deleted)").rsplit(['/', ' ']);
        Some((address(start)?..address(end)?, words.next()?.to_owned()))
    };
    let maps = String::from_utf8_lossy(&maps);
    maps.lines().filter_map(mapping).collect()
}
