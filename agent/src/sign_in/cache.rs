//! Remembers the credential or the refusal of each user and job briefly, so that many commands cost
//! one lookup and one request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trainyard_proto::v1::VouchResponse;

/// For how long a credential is handed out again. A change of a user's groups is seen after this
/// time.
const FRESH: Duration = Duration::from_secs(5);
/// How long a refusal is cached.
const FRESH_REFUSAL: Duration = Duration::from_secs(1);
/// For how long a job's credential is used before it is requested again.
const JOB_LIFETIME: Duration = Duration::from_secs(3_600);

/// Why there is no credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    /// One sentence with the way out.
    pub(super) message: String,
    /// Whether the cause is likely to pass within seconds.
    pub(super) retry: bool,
}

impl Refusal {
    /// A refusal that a retry does not change.
    pub(super) fn last(message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            message,
            retry: false,
        }
    }

    /// A refusal after which the client should retry.
    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self {
            retry: true,
            ..Self::last(message)
        }
    }
}

struct Entry {
    result: Result<String, Refusal>,
    fresh_until: Instant,
    valid_until: Instant,
}

type Slot = Arc<tokio::sync::Mutex<Option<Entry>>>;

/// See the module.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<String, Slot>>);

impl Cache {
    /// Returns a credential and the time after which the client should renew it. Only one `vouch`
    /// runs for a key at a time. While the schedulers are unavailable, a credential that is still
    /// valid is handed out again.
    pub(super) async fn get(
        &self,
        key: String,
        vouch: impl Future<Output = Result<VouchResponse, Refusal>>,
    ) -> Result<(String, Duration), Refusal> {
        let slot = self.slot(key);
        let mut slot = slot.lock().await;
        let entry = match slot.take() {
            Some(entry) if entry.fresh_until > Instant::now() => entry,
            old => renewed(old, vouch.await),
        };
        let entry = slot.insert(entry);
        let left = entry.valid_until.saturating_duration_since(Instant::now());
        entry.result.clone().map(|token| (token, left / 2))
    }

    fn slot(&self, key: String) -> Slot {
        let mut slots = self.0.lock();
        let now = Instant::now();
        slots.retain(|_, slot| {
            let is_valid = |it: &Option<Entry>| it.as_ref().is_some_and(|it| it.valid_until > now);
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|it| is_valid(&it))
        });
        Arc::clone(slots.entry(key).or_default())
    }
}

fn renewed(old: Option<Entry>, result: Result<VouchResponse, Refusal>) -> Entry {
    let now = Instant::now();
    let (result, fresh, valid) = match (result, old) {
        (Ok(new), _) if new.lifetime_seconds == 0 => {
            (Ok(new.token), JOB_LIFETIME / 2, JOB_LIFETIME)
        }
        (Ok(new), _) => {
            let lifetime = Duration::from_secs(new.lifetime_seconds.into());
            (Ok(new.token), FRESH, lifetime)
        }
        (Err(refusal), Some(old))
            if refusal.retry && old.result.is_ok() && old.valid_until > now + FRESH * 2 =>
        {
            (old.result, FRESH, old.valid_until - now)
        }
        (Err(refusal), _) => (Err(refusal), FRESH_REFUSAL, FRESH_REFUSAL),
    };
    Entry {
        result,
        fresh_until: now + fresh,
        valid_until: now + valid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_credential_outlasts_an_outage_but_not_a_refusal() {
        let cache = Cache::default();
        let get = async |after_s: u64, result: Result<&str, Refusal>| {
            tokio::time::sleep(Duration::from_secs(after_s)).await;
            let result = result.map(|token| VouchResponse {
                lost_groups: Vec::new(),
                token: token.to_owned(),
                lifetime_seconds: 300,
                groups: Vec::new(),
            });
            let found = cache.get("uid 1001".to_owned(), async { result }).await;
            found.map_or_else(|refusal| refusal.message, |(token, _)| token)
        };
        let outage = || Err(Refusal::transient("no leader"));
        assert_eq!(get(0, Ok("first")).await, "first");
        assert_eq!(get(4, Ok("unused")).await, "first");
        assert_eq!(get(2, outage()).await, "first");
        assert_eq!(get(290, outage()).await, "no leader");
        assert_eq!(get(2, Ok("second")).await, "second");
        assert_eq!(get(6, Err(Refusal::last("deleted"))).await, "deleted");
        assert_eq!(get(2, outage()).await, "no leader");
    }
}
