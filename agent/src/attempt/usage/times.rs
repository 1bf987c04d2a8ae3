//! Records the length of an attempt's logs over time, so that `job logs --since` knows where to
//! start.
//!
//! The record is a file next to the agent's copies of the logs, with one line per change: Unix time
//! in seconds, bytes, name. Older entries need less precision, so every second sample is dropped
//! when the file grows too long.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::os::file::replace;

/// Longest file of notes.
const BYTES_MAX: usize = 64 << 10;

/// Records the current lengths of the logs in `spool`.
pub(super) fn note(spool: &Path, node: &str, now_s: u64) {
    let entries = std::fs::read_dir(spool).into_iter().flatten().flatten();
    let mut sizes = BTreeMap::new();
    let mut several_nodes = true;
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        several_nodes &= name != "execution.log";
        if name.starts_with("stdout") || name.starts_with("stderr") {
            sizes.insert(name, entry.metadata().map_or(0, |it| it.len()));
        }
    }
    let path = spool.join(if several_nodes {
        format!("times-{node}.txt")
    } else {
        "times.txt".to_owned()
    });
    let before = std::fs::read_to_string(&path).unwrap_or_default();
    if let Some(notes) = noted(&before, &sizes, now_s) {
        // Without the notes a reader only starts too early.
        let _ = replace(&path, notes.as_bytes());
    }
}

/// The notes with those of this look; `None`: nothing has changed.
fn noted(before: &str, sizes: &BTreeMap<String, u64>, now_s: u64) -> Option<String> {
    let mut known: BTreeMap<&str, u64> = BTreeMap::new();
    for line in before.lines() {
        if let [_, bytes, name] = line.split(' ').collect::<Vec<_>>()[..] {
            known.insert(name, bytes.parse().unwrap_or(0));
        }
    }
    let mut more = String::new();
    for (name, bytes) in sizes {
        if known.get(name.as_str()).copied().unwrap_or(0) != *bytes {
            let _ = writeln!(more, "{now_s} {bytes} {name}");
        }
    }
    if more.is_empty() {
        return None;
    }
    let kept = if before.len() + more.len() > BYTES_MAX {
        thinned(before)
    } else {
        before.to_owned()
    };
    Some(kept + &more)
}

/// Without the lines of every second look.
fn thinned(notes: &str) -> String {
    let mut kept = String::new();
    let (mut last, mut keep) = ("", false);
    for line in notes.lines() {
        let time = line.split(' ').next().unwrap_or("");
        if time != last {
            (last, keep) = (time, !keep);
        }
        if keep {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_written_when_a_log_has_grown() {
        let directory = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
        write("execution-n1.log", "x");
        write("stdout.txt", "abc");
        write("stderr.txt", "");
        note(directory.path(), "n1", 10);
        note(directory.path(), "n1", 20);
        write("stderr.txt", "d");
        note(directory.path(), "n1", 30);
        assert_eq!(read("times-n1.txt"), "10 3 stdout.txt\n30 1 stderr.txt\n");
        write("execution.log", "x");
        note(directory.path(), "n1", 40);
        assert_eq!(read("times.txt"), "40 1 stderr.txt\n40 3 stdout.txt\n");
    }

    #[test]
    fn notes_stay_short_and_keep_the_latest() {
        let mut notes = String::new();
        // A long name fills the file with fewer looks.
        let name = format!("stdout-{}.txt", "n".repeat(240));
        for look in 0..2_000_u64 {
            let sizes = BTreeMap::from([(name.clone(), look + 1)]);
            notes = noted(&notes, &sizes, look * 10).unwrap();
            assert!(notes.len() <= BYTES_MAX);
        }
        assert!(notes.ends_with(&format!("19990 2000 {name}\n")));
        assert!(notes.lines().count() > 100);
        assert!(notes.starts_with(&format!("0 1 {name}\n")));
    }
}
