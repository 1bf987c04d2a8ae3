//! Reads the end of a task's stderr, to tell a rank that only lost a peer from the rank that failed
//! first.

use std::path::Path;

use super::exception::{FIRST_RANK, PEER_LOST, last_run};
use crate::os::file::tail;

/// Bytes of stderr that are searched for known words.
pub(super) const LONG_TAIL: u64 = 32_768;

/// Whether the task with this stderr failed because another rank had disappeared.
pub(super) fn has_lost_peer(stderr: &Path) -> bool {
    lost_a_peer(last_run(&tail(stderr, LONG_TAIL).unwrap_or_default()))
}

/// Whether the first exception in a task's stderr is the loss of a peer, and no rank died in
/// another way.
fn lost_a_peer(stderr: &str) -> bool {
    let is_exception = |line: &&str| {
        let mut parts = line.split(':').take(2).map(str::trim);
        // The second part, after a prefix such as `[rank3]`.
        parts.any(|part| {
            !part.contains(' ') && (part.ends_with("Error") || part.ends_with("Exception"))
        })
    };
    let first = stderr
        .lines()
        .find(is_exception)
        .unwrap_or_default()
        .to_lowercase();
    let status = stderr.split_once(FIRST_RANK).map(|(_, status)| status);
    PEER_LOST.iter().any(|words| first.contains(words))
        && status.is_none_or(|status| status.starts_with("1)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_lost_a_peer_only_if_nothing_else_went_wrong_first() {
        let lost = "Traceback (most recent call last):\n    work.wait()\n\
                    RuntimeError: [pair.cc:598] Connection closed by peer [10.0.0.2]:21425\n";
        let own = "    raise ValueError(\"bad batch\")\nValueError: bad batch\n";
        let launcher = |status| {
            format!(
                "ERROR:api:failed (exitcode: {status}) local_rank: 0\nerrors.ChildFailedError: \n"
            )
        };
        assert!(lost_a_peer(&format!("{lost}{}", launcher(1))));
        assert!(lost_a_peer(
            "[rank3]: RuntimeError: Read error: Connection reset by peer"
        ));
        assert!(!lost_a_peer(&format!("{own}{lost}{}", launcher(1))));
        assert!(!lost_a_peer(&format!("{lost}{}", launcher(-9))));
        assert!(!lost_a_peer(""));
    }
}
