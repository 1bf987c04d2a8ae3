//! Caches responses that many open pages need at the same time. The first page sends the request,
//! the others wait for its response, and the response is kept for a few seconds.
//!
//! Before using the cache, a caller must have checked, as the signed-in user, that the user may
//! read the resource.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tonic::Status;

/// Answers by what they are about.
#[derive(Debug)]
pub struct Cache<T> {
    /// For how long one is good.
    fresh: Duration,
    /// Most entries. Beyond that, each page makes its own request.
    most: usize,
    answers: Mutex<HashMap<String, Arc<Entry<T>>>>,
}

#[derive(Debug)]
struct Entry<T> {
    since: Instant,
    said: OnceCell<T>,
}

impl<T: Clone> Cache<T> {
    /// An empty cache that keeps at most `most` responses, each for the time `fresh`.
    #[must_use]
    pub fn new(fresh: Duration, most: usize) -> Arc<Self> {
        Arc::new(Self {
            fresh,
            most,
            answers: Mutex::default(),
        })
    }

    /// The response for this key.
    ///
    /// # Errors
    /// That of `ask`. It is not cached, so the next page asks again.
    pub async fn get<F>(&self, key: &str, ask: impl FnOnce() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let answer = self.answer(key);
        answer.said.get_or_try_init(ask).await.cloned()
    }

    fn answer(&self, key: &str) -> Arc<Entry<T>> {
        let mut answers = self.answers.lock();
        answers.retain(|_, answer| answer.since.elapsed() < self.fresh);
        if let Some(known) = answers.get(key) {
            return Arc::clone(known);
        }
        let answer = Arc::new(Entry {
            since: Instant::now(),
            said: OnceCell::new(),
        });
        if answers.len() < self.most {
            answers.insert(key.to_owned(), Arc::clone(&answer));
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn pages_that_come_together_ask_once_and_a_refusal_is_not_kept() {
        let kept = Cache::new(Duration::from_secs(3_600), 1);
        let asked = AtomicU32::new(0);
        let ask = async |answer: Result<u32, Status>| {
            asked.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            answer
        };
        let refused = kept.get("a", || ask(Err(Status::not_found("a")))).await;
        assert!(refused.is_err());
        let (one, two) = tokio::join!(kept.get("a", || ask(Ok(1))), kept.get("a", || ask(Ok(2))));
        assert_eq!((one.unwrap(), two.unwrap()), (1, 1));
        assert_eq!(asked.load(Ordering::Relaxed), 2);
        // One more than are kept.
        for answer in [3, 4] {
            assert_eq!(kept.get("b", || ask(Ok(answer))).await.unwrap(), answer);
        }
    }
}
