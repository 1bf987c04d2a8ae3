//! Tells from the words of a command line what its files are for. Pure.

pub(super) use trainyard_shared::job::words::{Word, split};

/// Splits `--key=value`. The key of any other word is the flag or redirection before it.
pub(super) fn key_and_value<'a>(before: &'a str, word: &'a str) -> (&'a str, &'a str) {
    let flag = if before.starts_with(['-', '>']) && !before.contains('=') || before == "tee" {
        before
    } else {
        ""
    };
    word.split_once('=').unwrap_or((flag, word))
}

/// Whether a flag or a key suggests that its path is written and not read.
pub(super) fn is_output(key: &str) -> bool {
    const STARTS: [&str; 11] = [
        "out", "log", "save", "dump", "write", "result", "report", "export", "dest", "cache", "tee",
    ];
    let lower = key.to_lowercase();
    let mut parts = lower.split(|c: char| !c.is_alphabetic());
    matches!(key, ">" | "-o")
        || parts.any(|part| STARTS.iter().any(|start| part.starts_with(start)))
}
