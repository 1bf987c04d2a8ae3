//! A per-user cache of facts from recent requests that have no place in the replicated state.
//!
//! The cache is limited in size, local to this scheduler and lost on restart. It only adds to the
//! services' responses, and must never be used to allow or deny anything.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

const MAX_USERS: usize = 1000;
/// Entries of one user. The least recently set entry is dropped first.
const MAX_ENTRIES: usize = 256;
/// Longer keys and values are not stored.
const MAX_BYTES: usize = 256;

/// What an entry is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// A storage account of a job or cluster that the user has read.
    Account,
    /// A resource group, case-insensitive. The value is its location.
    Group,
    /// The UUID of a workspace that the user may not update.
    ReadOnlyWorkspace,
}

#[derive(Debug)]
struct Entry {
    topic: Topic,
    key: String,
    value: String,
}

impl Entry {
    fn is(&self, topic: Topic, key: &str) -> bool {
        self.topic == topic
            && match topic {
                Topic::Group => self.key.eq_ignore_ascii_case(key),
                Topic::Account | Topic::ReadOnlyWorkspace => self.key == key,
            }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<BTreeMap<String, VecDeque<Entry>>>);

impl Recent {
    fn with<T>(&self, user: &str, apply: impl FnOnce(&mut VecDeque<Entry>) -> T) -> T {
        let mut users = self.0.lock();
        let mut entries = users.remove(user).unwrap_or_default();
        let result = apply(&mut entries);
        if !entries.is_empty() {
            if users.len() >= MAX_USERS {
                users.pop_first();
            }
            users.insert(user.to_owned(), entries);
        }
        result
    }

    pub(crate) fn set(&self, user: &str, topic: Topic, key: &str, value: &str) {
        if key.len().max(value.len()) > MAX_BYTES {
            return;
        }
        self.with(user, |entries| {
            entries.retain(|entry| !entry.is(topic, key));
            entries.truncate(MAX_ENTRIES - 1);
            entries.push_front(Entry {
                topic,
                key: key.to_owned(),
                value: value.to_owned(),
            });
        });
    }

    pub(crate) fn get(&self, user: &str, topic: Topic, key: &str) -> Option<String> {
        self.with(user, |entries| {
            let found = entries.iter().find(|entry| entry.is(topic, key));
            found.map(|entry| entry.value.clone())
        })
    }

    pub(crate) fn remove(&self, user: &str, topic: Topic, key: &str) {
        self.with(user, |entries| {
            entries.retain(|entry| !entry.is(topic, key))
        });
    }

    pub(crate) fn keys(&self, user: &str, topic: Topic) -> Vec<String> {
        self.with(user, |entries| {
            let found = entries.iter().filter(|entry| entry.topic == topic);
            found.map(|entry| entry.key.clone()).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_private_and_bounded() {
        let recent = Recent::default();
        recent.set("bob", Topic::Group, "G", "eastus");
        for number in 0..=MAX_ENTRIES {
            recent.set("alice", Topic::Account, &number.to_string(), "");
        }
        recent.set("bob", Topic::Account, &"a".repeat(MAX_BYTES + 1), "");
        assert_eq!(recent.keys("alice", Topic::Account).len(), MAX_ENTRIES);
        assert_eq!(recent.get("alice", Topic::Account, "0"), None);
        assert_eq!(recent.get("alice", Topic::Group, "g"), None);
        assert_eq!(recent.get("bob", Topic::Group, "g").unwrap(), "eastus");
        assert!(recent.keys("bob", Topic::Account).is_empty());
        for number in 0..MAX_USERS {
            recent.set(&number.to_string(), Topic::Group, "g", "");
        }
        assert_eq!(recent.0.lock().len(), MAX_USERS);
    }
}
