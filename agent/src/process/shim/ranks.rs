//! Records when the first rank of a launcher failed.
//!
//! torchrun polls its processes and exits some time after one of them fails. So do the launchers on
//! other nodes, whose ranks fail because this rank is gone. The order in which launchers exit
//! therefore does not reveal the cause, but the order in which ranks exit does. The ranks are the
//! launcher's children: their pidfds show when they exit, and their statuses can be read until the
//! launcher reaps them.

use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use crate::os::{clock, sys};

/// Time between two looks for new ranks.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// The ranks of one launcher.
#[derive(Debug, Default)]
pub(super) struct Ranks {
    living: Vec<(i32, OwnedFd)>,
    /// When the first of the last group failed, in Unix milliseconds.
    failed_ms: Option<u64>,
    /// Since when the launcher may be stopping the last group.
    pub(super) at_risk_since: Option<Instant>,
}

impl Ranks {
    pub(super) fn failed_ms(&self) -> Option<u64> {
        self.failed_ms
    }

    /// Notes that the launcher may now start to stop its ranks.
    pub(super) fn note_risk(&mut self) {
        self.at_risk_since.get_or_insert_with(Instant::now);
    }

    /// Wake at the end of any.
    pub(super) fn living(&self) -> impl Iterator<Item = &OwnedFd> {
        self.living.iter().map(|(_, process)| process)
    }

    /// Takes note of ends and of new ranks. `stopping`: ends are ours now.
    pub(super) fn look(&mut self, launcher: i32, stopping: bool) {
        let mut failed = false;
        self.living.retain(|(pid, process)| {
            let ended = sys::pidfd_has_ended(process.as_fd());
            failed |= ended && failed_by_itself(*pid);
            if ended && wait_status(*pid) != Some(0) {
                self.at_risk_since.get_or_insert_with(Instant::now);
            }
            !ended
        });
        for pid in children(launcher) {
            if self.living.iter().any(|(known, _)| *known == pid) {
                continue;
            }
            match sys::pidfd_open(pid) {
                Ok(process) if !sys::pidfd_has_ended(process.as_fd()) => {
                    self.living.push((pid, process));
                    // The launcher restarted its ranks after a failure.
                    self.failed_ms = None;
                    self.at_risk_since.take_if(|_| !stopping);
                }
                // It waits to be collected.
                Ok(_) | Err(_) => failed |= failed_by_itself(pid),
            }
        }
        if failed && !stopping {
            self.failed_ms.get_or_insert_with(clock::unix_ms);
        }
    }
}

/// Children of a process's first thread.
pub(super) fn children(pid: i32) -> Vec<i32> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
    let text = text.unwrap_or_default();
    text.split_ascii_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

/// Whether a process that was not reaped yet has failed. One that SIGTERM killed was stopped by its
/// launcher or by a service manager.
fn failed_by_itself(pid: i32) -> bool {
    wait_status(pid).is_some_and(|status| status != 0 && status != libc::SIGTERM)
}

/// The wait status of a process that has exited and was not reaped yet.
pub(super) fn wait_status(pid: i32) -> Option<i32> {
    trainyard_runtime::proc::stat(pid)?.exit_code
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn the_first_rank_that_fails_is_noted_until_new_ones_start() {
        // Starts each line that it reads, and reaps no child.
        let program = r#"while (<STDIN>) { exec "/bin/bash", "-c", $_ unless fork }"#;
        let mut launcher = Command::new("perl")
            .args(["-e", program])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = i32::try_from(launcher.id()).unwrap();
        let mut lines = launcher.stdin.take().unwrap();
        let mut ranks = Ranks::default();
        let until = |ranks: &mut Ranks, done: fn(&Ranks) -> bool| {
            for _ in 0..6_000 {
                ranks.look(pid, false);
                if done(ranks) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            panic!("waited in vain: {ranks:?}");
        };
        lines.write_all(b"exec sleep 100\n").unwrap();
        until(&mut ranks, |ranks| ranks.living.len() == 1);
        assert_eq!(ranks.failed_ms(), None);
        kill(Pid::from_raw(ranks.living[0].0), Signal::SIGTERM).unwrap();
        until(&mut ranks, |ranks| ranks.living.is_empty());
        assert_eq!(ranks.failed_ms(), None, "it was asked to end");
        lines.write_all(b"exit 3\n").unwrap();
        until(&mut ranks, |ranks| ranks.failed_ms().is_some());
        let first = ranks.failed_ms();
        ranks.look(pid, false);
        assert_eq!(ranks.failed_ms(), first);
        for (pid, _) in &ranks.living {
            kill(Pid::from_raw(*pid), Signal::SIGKILL).unwrap();
        }
        launcher.kill().unwrap();
        launcher.wait().unwrap();
    }
}
