//! Lets one task close a connection that another task is reading.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Waker};

/// A flag that wakes a connection's task when it is closed.
#[derive(Debug, Default)]
pub struct Latch {
    is_closed: AtomicBool,
    /// The task that is waiting on the connection.
    reader: Mutex<Option<Waker>>,
}

impl Latch {
    /// Closes the latch permanently, and wakes the waiting task.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        let mut reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reader) = reader.take() {
            reader.wake();
        }
    }

    /// Fails if the latch is closed, and registers the task to be woken when it closes. Call it
    /// before writes as well as reads, because a write blocks if the peer stops reading.
    pub fn check(&self, cx: &Context<'_>) -> io::Result<()> {
        let mut reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known = reader.as_ref().is_some_and(|r| r.will_wake(cx.waker()));
        if !is_known {
            *reader = Some(cx.waker().clone());
        }
        drop(reader);
        if self.is_closed.load(Ordering::Acquire) {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }
}
