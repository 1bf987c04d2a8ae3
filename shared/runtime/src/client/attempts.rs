//! The attempts of one unary call: which scheduler is next, and what a failure means.
//!
//! Nothing here is generic, and the future is boxed, so it is compiled once and not for each RPC.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::connect::{Connection, Servers};
use super::failure::Failure;
use super::retry::{Next, Retry};

pub(super) struct Attempts<'a> {
    servers: &'a Servers,
    retry: Retry,
    /// The request ID that all attempts carry.
    id: String,
    deadline: Instant,
    /// The longest that one scheduler may take.
    turn: Duration,
    /// Whether a request that may have been applied is sent again.
    repeatable: bool,
    /// See [`Attempts::expired`].
    may_leave: bool,
    /// Whether a failed attempt may have been applied.
    pub(super) maybe_done: bool,
    /// Why the last attempt failed. The deadline can end the next one before it finds a cause.
    earlier: Option<String>,
}

pub(super) struct Attempt {
    pub(super) connection: Connection,
    pub(super) deadline: Instant,
}

/// A failed attempt and its status, which is absent if the attempt timed out.
type Failed = (Attempt, Option<Status>);

impl<'a> Attempts<'a> {
    pub(super) fn new(
        servers: &'a Servers,
        timeout: Duration,
        turn: Duration,
        repeatable: bool,
    ) -> Self {
        let deadline = Instant::now() + timeout;
        Self {
            servers,
            retry: Retry::new(servers, timeout, Some(deadline)),
            deadline,
            turn,
            repeatable,
            may_leave: repeatable,
            maybe_done: false,
            earlier: None,
            id: uuid::Uuid::new_v4().to_string(),
        }
    }

    /// Connects for the next attempt, or returns the call's final error.
    pub(super) fn next(
        &mut self,
        previous: Option<Failed>,
    ) -> Pin<Box<dyn Future<Output = Result<Attempt, Status>> + Send + '_>> {
        Box::pin(async move {
            if let Some(failed) = previous {
                let failure = self.record(failed).await;
                self.back_off(failure).await?;
            }
            loop {
                let failure =
                    match timeout_at(self.deadline, self.servers.get(Some(&self.id))).await {
                        Ok(Ok(connection)) => {
                            let deadline = self.deadline.min(Instant::now() + self.turn);
                            return Ok(Attempt {
                                connection,
                                deadline,
                            });
                        }
                        Ok(Err(failure)) => failure,
                        Err(_) => Failure::no_connection().after(self.earlier.take()),
                    };
                self.back_off(failure).await?;
            }
        })
    }

    /// Completes when the attempt should be given up. A call leaves a frozen scheduler only once,
    /// because a large request on a slow link also delays the health check.
    pub(super) fn expired<'b>(
        &'b mut self,
        attempt: &'b Attempt,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'b>> {
        Box::pin(async move {
            tokio::select! {
                () = tokio::time::sleep_until(attempt.deadline) => {}
                () = self.servers.frozen(&attempt.connection), if self.may_leave => self.may_leave = false,
            }
        })
    }

    async fn record(&mut self, (attempt, status): Failed) -> Failure {
        let address = &attempt.connection.address;
        self.maybe_done |= status.is_none();
        let failure = match status {
            Some(status) => Failure::of_call(address, status),
            None if Instant::now() < self.deadline => Failure::slow(address),
            None => return Failure::silent(address).after(self.earlier.take()),
        };
        self.maybe_done |= failure.may_be_done();
        self.servers.report(&attempt.connection, &failure).await;
        failure
    }

    async fn back_off(&mut self, failure: Failure) -> Result<(), Status> {
        if self.maybe_done && !self.repeatable {
            return Err(failure.uncertain());
        }
        self.earlier = Some(failure.text.clone());
        match self.retry.next(failure) {
            Next::Wait(pause) => tokio::time::sleep(pause).await,
            Next::GiveUp(status) => return Err(status),
        }
        Ok(())
    }
}
