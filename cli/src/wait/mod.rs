//! Waits for a condition by watching changes instead of polling.

pub(crate) mod deletion;

use std::future::Future;

use tokio::signal::unix::{SignalKind, signal};
use tonic::Code;
use trainyard_proto::v1::{WatchEvent, WatchRequest};

use crate::api::Api;
use crate::error::Error;

/// A condition on resources that [`until`] waits for.
pub(crate) trait WaitCondition {
    /// The name prefixes of the resources to watch.
    fn prefixes(&self) -> Vec<String>;
    /// Reads the current state.
    async fn fetch(&mut self, api: &Api) -> Result<(), Error>;
    /// Applies a change.
    fn take(&mut self, event: WatchEvent);
    /// Whether there is nothing left to wait for.
    fn is_reached(&self) -> bool;
}

/// Waits until the condition holds. To miss no change, it starts the watch before it reads the
/// state, and reads again if the watch's revision expires.
pub(crate) async fn until(api: &Api, goal: &mut impl WaitCondition) -> Result<(), Error> {
    while !goal.is_reached() {
        let mut events = api.client().watch(WatchRequest {
            prefixes: goal.prefixes(),
            ..WatchRequest::default()
        });
        // The first event confirms that the watch is established.
        let mut next = events.message().await;
        if let Ok(Some(_)) = next {
            goal.fetch(api).await?;
        }
        loop {
            match next {
                Ok(Some(event)) => goal.take(event),
                Ok(None) => break,
                Err(status) if status.code() == Code::OutOfRange => break,
                Err(status) => return Err(status.into()),
            }
            if goal.is_reached() {
                break;
            }
            next = events.message().await;
        }
    }
    Ok(())
}

/// Runs `work` until it finishes or the user presses Ctrl-C.
pub(crate) async fn interruptible<T>(
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        end = work => end,
        _ = tokio::signal::ctrl_c() => Err(Error::Interrupted),
    }
}

/// Completes at SIGTERM, which no longer ends the process once this has been polled.
pub(crate) async fn terminated() {
    match signal(SignalKind::terminate()) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    }
}
