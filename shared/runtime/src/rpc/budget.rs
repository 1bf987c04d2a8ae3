//! The budget for the bytes of requests that a daemon holds in memory, on all its ports.
//!
//! One client's new requests get at most a third of it. Its open streams may grow up to half, so a
//! burst of submissions does not end the same user's shells. Callers without a credential share a
//! separate eighth by the same rule, each address as one client.
//!
//! The HTTP/2 library gives every request the same flow-control window, before it knows the caller.
//! That window is a fortieth of the budget, which by default fills 1 Gbit/s at a round trip of
//! 30 ms.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tonic::Status;
use trainyard_shared::rpc::fair_limit::FairLimit;

use super::overload;

/// The default size of a budget.
pub const DEFAULT_MIB: usize = 256;
/// Largest message of a caller without a credential. A sign-in or a certificate request fits.
pub const MAX_ANONYMOUS_BYTES: usize = 16 << 10;
/// What each request is charged for its headers and its task.
const OVERHEAD_BYTES: usize = 16 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const USED_UP: &str = "the server holds too many bytes of unfinished requests, in total or from you; send fewer at a time";

type Pool = Arc<Mutex<FairLimit>>;

/// The bytes that all clients may have buffered. Clones share them.
#[derive(Debug, Clone)]
pub struct Budget {
    authenticated: Pool,
    anonymous: Pool,
    /// How much of one request may be buffered unread. A running server cannot change it.
    pub window_bytes: u32,
}

impl Budget {
    /// A budget of which nothing is used.
    #[must_use]
    pub fn new(mib: usize) -> Self {
        let pool = |bytes| Arc::new(Mutex::new(FairLimit::new(bytes)));
        let bytes = mib << 20;
        Self {
            authenticated: pool(bytes - bytes / 8),
            anonymous: pool(bytes / 8),
            window_bytes: u32::try_from(bytes / 40).unwrap_or(1 << 30),
        }
    }

    /// An empty charge for a request whose messages may have `max_message_bytes`.
    #[must_use]
    pub fn for_client(&self, client: String, max_message_bytes: usize) -> Charge {
        self.charge(&self.authenticated, client, max_message_bytes)
    }

    /// An empty charge for a request without a valid credential.
    #[must_use]
    pub fn for_anonymous(&self, address: String) -> Charge {
        self.charge(&self.anonymous, address, MAX_ANONYMOUS_BYTES)
    }

    fn charge(&self, pool: &Pool, client: String, max_message_bytes: usize) -> Charge {
        Charge {
            pool: Arc::clone(pool),
            client,
            bytes: 0,
            max_message_bytes,
            window_bytes: self.window_bytes as usize,
            is_started: false,
        }
    }
}

/// For a stream that is safe to repeat after it has started: lets its client wait for the budget.
#[must_use]
pub fn as_overload(status: Status) -> Status {
    if status.message() == USED_UP {
        overload::refusal(USED_UP, RETRY_DELAY)
    } else {
        status
    }
}

/// The part of the budget that one request holds, until it is dropped.
#[derive(Debug)]
pub struct Charge {
    pool: Pool,
    client: String,
    bytes: usize,
    /// Size limit for each message of the request.
    pub max_message_bytes: usize,
    /// See [`Budget::window_bytes`].
    pub window_bytes: usize,
    /// Whether the request is a stream whose work has started.
    pub(super) is_started: bool,
}

impl Charge {
    /// A charge for the flow-control window of this stream. A client's windows have a share of
    /// their own, so that a few uploads do not keep out its other requests.
    pub(super) fn window(&self) -> Result<Self, Status> {
        let mut window = Self {
            pool: Arc::clone(&self.pool),
            client: format!("{} windows", self.client),
            bytes: 0,
            is_started: true,
            ..*self
        };
        window.set(self.window_bytes)?;
        Ok(window)
    }

    /// Sets how many bytes of its body the request holds.
    ///
    /// # Errors
    /// The client's share is used up. The charge then stays as it was.
    pub fn set(&mut self, bytes: usize) -> Result<(), Status> {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        let factor = if self.is_started { 1 } else { 2 };
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        if bytes <= self.bytes {
            pool.leave_many(&self.client, self.bytes - bytes);
        } else if !pool.enter_many(&self.client, bytes - self.bytes, factor) {
            drop(pool); // Clients repeat a request after an overload, which a started stream must not be.
            return Err(if self.is_started {
                Status::resource_exhausted(USED_UP)
            } else {
                overload::refusal(USED_UP, RETRY_DELAY)
            });
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        pool.leave_many(&self.client, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = (1 << 20) - OVERHEAD_BYTES;

    fn fill(new: impl Fn(usize) -> Charge) -> Vec<Charge> {
        let charged = |mut charge: Charge| charge.set(MIB).ok().map(|()| charge);
        (0..).map(new).map_while(charged).collect()
    }

    #[test]
    fn a_client_gets_a_third_and_its_streams_can_still_grow() {
        let budget = Budget::new(24);
        let of = |name: &str| fill(|_| budget.for_client(name.into(), MIB));
        let mut held = of("greedy");
        assert_eq!((held.len(), of("modest").len()), (7, 5));
        assert!(overload::delay(&held[0].set(2 * MIB).unwrap_err()).is_some());
        held[0].is_started = true;
        held[0].set(2 * MIB).unwrap();
        assert!(overload::delay(&held[0].set(20 * MIB).unwrap_err()).is_none());
        drop(held);
        assert_eq!(of("greedy").len(), 7);
    }

    #[test]
    fn anonymous_callers_take_nothing_from_clients() {
        let budget = Budget::new(24);
        let anonymous = fill(|number| budget.for_anonymous(number.to_string()));
        let clients = fill(|number| budget.for_client(number.to_string(), MIB));
        assert_eq!((anonymous.len(), clients.len()), (3, 21));
    }
}
