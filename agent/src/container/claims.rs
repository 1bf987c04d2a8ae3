//! Coordinates the tasks of this agent that pull, prepare, use and remove the same image.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, RwLock};

use super::runtime::Runtime;

/// The state directory of a runtime, and an ID or a name.
type Key = (PathBuf, String);

/// Held for reading from a lookup until its [`Claim`], and for writing during a removal.
pub(super) static REMOVAL: RwLock<()> = RwLock::const_new(());
static CLAIMS: Mutex<Vec<Key>> = Mutex::new(Vec::new());
static TURNS: Mutex<BTreeMap<Key, Weak<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// Keeps housekeeping away from an image or a cache until a container uses it.
#[derive(Debug)]
pub(super) struct Claim(Key);

impl Claim {
    pub(super) fn new(runtime: &Runtime, key: &str) -> Self {
        let key = (runtime.state.clone(), key.to_owned());
        CLAIMS.lock().push(key.clone());
        Self(key)
    }

    /// For something that is looked up only afterwards.
    pub(super) async fn take(runtime: &Runtime, key: &str) -> Self {
        let _stable = REMOVAL.read().await;
        Self::new(runtime, key)
    }

    pub(super) fn exists(runtime: &Runtime, key: &str) -> bool {
        (CLAIMS.lock().iter()).any(|(state, other)| *state == runtime.state && other == key)
    }
}

impl Clone for Claim {
    fn clone(&self) -> Self {
        CLAIMS.lock().push(self.0.clone());
        Self(self.0.clone())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut claims = CLAIMS.lock();
        if let Some(position) = claims.iter().position(|key| *key == self.0) {
            claims.swap_remove(position);
        }
    }
}

/// Waits until no other task works on this key. `waits` is called if one does.
pub(super) async fn turn(
    runtime: &Runtime,
    key: &str,
    waits: impl FnOnce(),
) -> OwnedMutexGuard<()> {
    let lock = {
        let (mut turns, key) = (TURNS.lock(), (runtime.state.clone(), key.to_owned()));
        turns.retain(|_, lock| lock.strong_count() > 0);
        let lock = turns.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(key, Arc::downgrade(&lock));
        lock
    };
    if let Ok(turn) = Arc::clone(&lock).try_lock_owned() {
        return turn;
    }
    waits();
    lock.lock_owned().await
}
