//! Waits for a condition by watching changes instead of polling.

pub(crate) mod deletion;

use std::future::Future;

use tonic::Code;
use trainyard_proto::v1::{WatchEvent, WatchRequest};

use crate::api::Api;
use crate::error::Error;

/// What is waited for.
pub(crate) trait WaitCondition {
    /// What the names of the resources that matter begin with.
    fn prefixes(&self) -> Vec<String>;
    /// Looks at how things stand.
    async fn fetch(&mut self, api: &Api) -> Result<(), Error>;
    /// Takes note of a change.
    fn take(&mut self, event: WatchEvent);
    /// Whether there is nothing left to wait for.
    fn is_reached(&self) -> bool;
}

/// Waits until the goal is reached. Must never miss that: it watches first and looks then, and looks again when the schedulers do not
/// know all changes any more.
pub(crate) async fn until(api: &Api, goal: &mut impl WaitCondition) -> Result<(), Error> {
    while !goal.is_reached() {
        let mut events = api.client().watch(WatchRequest {
            prefixes: goal.prefixes(),
            ..WatchRequest::default()
        });
        // The first event says that all later changes will come.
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

/// Does something that lasts, until Ctrl-C at the latest.
pub(crate) async fn interruptible<T>(
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        end = work => end,
        _ = tokio::signal::ctrl_c() => Err(Error::Interrupted),
    }
}
