//! Changes of maps that leave no empty entry behind, so that an index equals one that was rebuilt.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Edits an inner map, which is created if it is missing and removed if it ends up empty. The key
/// is copied only for a new map.
pub(crate) fn edit_nested<K, A, B, R>(
    maps: &mut BTreeMap<K::Owned, BTreeMap<A, B>>,
    key: &K,
    edit: impl FnOnce(&mut BTreeMap<A, B>) -> R,
) -> R
where
    K: Ord + ToOwned<Owned: Ord> + ?Sized,
{
    let map = match maps.get_mut(key) {
        Some(map) => map,
        None => maps.entry(key.to_owned()).or_default(),
    };
    let result = edit(map);
    if map.is_empty() {
        maps.remove(key);
    }
    result
}

/// Removes an entry of an inner map, and that map with its last entry.
pub(crate) fn remove_nested<K: Ord + ?Sized, I: Ord + ?Sized, V>(
    maps: &mut BTreeMap<impl Borrow<K> + Ord, BTreeMap<impl Borrow<I> + Ord, V>>,
    key: &K,
    inner: &I,
) -> Option<V> {
    let map = maps.get_mut(key)?;
    let removed = map.remove(inner);
    if map.is_empty() {
        maps.remove(key);
    }
    removed
}

/// Lowers a count by one, and removes it at zero.
pub(crate) fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => {
            counts.remove(key);
        }
    }
}

/// Adds a job's name to the set of `key`, or takes it out. An empty set is removed.
pub(crate) fn set_name(
    map: &mut BTreeMap<String, BTreeSet<Arc<str>>>,
    key: &str,
    name: &Arc<str>,
    present: bool,
) {
    match map.get_mut(key) {
        Some(names) if present => {
            names.insert(Arc::clone(name));
        }
        Some(names) => {
            names.remove(name);
            if names.is_empty() {
                map.remove(key);
            }
        }
        None if present => {
            map.insert(key.to_owned(), BTreeSet::from([Arc::clone(name)]));
        }
        None => {}
    }
}
