//! Hashes the state now and then, so that `trainyard status` notices schedulers whose states
//! differ.
//!
//! Each scheduler hashes the state after the first entry of every period, by the times in the log.
//! All therefore choose the same indexes, without any message between them.

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::{Notify, watch};
use trainyard_core::State;

const PERIOD_S: i64 = 300;

/// The digests of one scheduler.
#[derive(Debug, Default)]
pub struct Digests {
    /// The period of the last entry, and a state that has yet to be hashed.
    due: Mutex<(Option<i64>, Option<State>)>,
    wake: Notify,
    /// The index and the hash.
    pub latest: watch::Sender<(u64, u64)>,
}

impl Digests {
    /// To be called after each entry, with its time.
    pub(super) fn note(&self, state: &State, seconds: i64) {
        let mut due = self.due.lock();
        let period = seconds / PERIOD_S;
        if due.0.replace(period).is_some_and(|last| last != period) {
            due.1 = Some(state.capture());
            self.wake.notify_one();
        }
    }

    /// Waits until a state is due, and hashes it if another scheduler can compare it.
    pub async fn update(&self, has_peers: impl FnOnce() -> bool) {
        self.wake.notified().await;
        let due = self.due.lock().1.take();
        let Some(state) = due.filter(|_| has_peers()) else {
            return;
        };
        let hashed = tokio::task::spawn_blocking(move || {
            let hash = digest(&SHA256, &state.to_snapshot());
            (
                state.index(),
                hash.as_ref()
                    .first_chunk()
                    .copied()
                    .map_or(0, u64::from_be_bytes),
            )
        });
        self.latest.send_replace(hashed.await.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use trainyard_store::v1::{Command, RaiseFeatureLevel, command::Kind};

    use super::*;

    /// A scheduler that starts before the entry `first`, and reaches this level.
    async fn latest(first: u64, level: u32) -> (u64, u64) {
        let (digests, mut state) = (Digests::default(), State::default());
        for index in first..=5 {
            let kind = Some(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
            state.apply(
                index,
                &Command {
                    kind,
                    ..Command::default()
                },
            );
            digests.note(&state, index.cast_signed() * 100);
        }
        digests.update(|| true).await;
        *digests.latest.borrow()
    }

    #[tokio::test]
    async fn schedulers_hash_at_the_same_index_and_differ_only_with_their_states() {
        let (one, other) = (latest(1, 19).await, latest(1, 20).await);
        assert_eq!(one, latest(2, 19).await);
        assert_eq!((one.0, other.0), (3, 3));
        assert_ne!(one.1, other.1);
    }
}
