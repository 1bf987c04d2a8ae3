//! Limits concurrent requests on this node. One holder can never take all permits (see
//! [`FairLimit`]), so a job whose log everyone follows does not block access to the node's other
//! jobs.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Status;
use trainyard_runtime::rpc::overload;
use trainyard_shared::rpc::fair_limit::FairLimit;

/// When one who got no permit shall come back.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Permits, shared by all who need one.
#[derive(Debug, Clone)]
pub(crate) struct Permits {
    room: Arc<Mutex<FairLimit>>,
    /// The error message when no permit is free.
    refusal: &'static str,
}

impl Permits {
    pub(crate) fn new(limit: usize, refusal: &'static str) -> Permits {
        Permits {
            room: Arc::new(Mutex::new(FairLimit::new(limit))),
            refusal,
        }
    }

    /// Takes a permit for a holder, such as an attempt or a user.
    pub(crate) fn take(&self, holder: &str) -> Result<Permit, Status> {
        if !self.room.lock().enter(holder) {
            return Err(overload::refusal(self.refusal, RETRY_AFTER));
        }
        Ok(Permit {
            permits: self.clone(),
            holder: holder.to_owned(),
        })
    }
}

/// Released when dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    permits: Permits,
    holder: String,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.room.lock().leave(&self.holder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_of_one_attempt_leave_room_for_those_of_another() {
        let permits = Permits::new(4, "too many");
        let first = permits.take("popular").unwrap();
        let _second = permits.take("popular").unwrap();
        let refused = permits.take("popular").unwrap_err();
        assert_eq!(overload::delay(&refused), Some(RETRY_AFTER));
        permits.take("other").unwrap();
        drop(first);
        permits.take("popular").unwrap();
    }
}
