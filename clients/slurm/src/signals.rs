//! The signals that `srun` and `salloc` handle instead of being killed by them.

use std::future::poll_fn;
use std::task::Poll;

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::error::Error;

const HANDLED: [Signal; 7] = [
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGHUP,
    Signal::SIGTERM,
];

#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. Under `nohup`, SIGHUP stays ignored.
    pub(crate) fn listen() -> Result<Signals, Error> {
        let status = trainyard_runtime::proc::text("self/status").unwrap_or_default();
        let handled = HANDLED
            .into_iter()
            .filter(|signal| *signal != Signal::SIGHUP || !ignores_hangup(&status));
        let streams =
            handled.map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal as i32))?)));
        let streams = streams.collect::<std::io::Result<_>>();
        streams
            .map(Signals)
            .map_err(|error| Error::failure(format!("cannot handle signals: {error}")))
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received = streams.find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// The next signal that asks the command to stop. Others are dropped.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            match self.next().await {
                Signal::SIGUSR1 | Signal::SIGUSR2 | Signal::SIGWINCH => {}
                signal => return signal,
            }
        }
    }
}

/// The exit status that a shell reports for a process that this signal killed.
pub(crate) fn exit_status(signal: Signal) -> u8 {
    128 + signal as u8
}

/// Reads the text of `/proc/self/status`.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.is_some_and(|mask| u128::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_recognised() {
        assert!(ignores_hangup(
            "SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"
        ));
        assert!(!ignores_hangup(
            "SigBlk:\t0000000000000001\nSigIgn:\t0000000000001006\n"
        ));
        assert!(!ignores_hangup(""));
    }
}
