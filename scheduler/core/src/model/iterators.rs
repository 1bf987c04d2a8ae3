//! Generic helpers for ordered maps and their iterators.

use std::collections::BTreeMap;
use std::ops::Bound;

/// Whether nothing can lie within bounds; a map would panic at some of these.
pub(crate) fn is_empty<T: PartialOrd>(from: Bound<T>, to: Bound<T>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) => {
            a >= b
        }
        _ => false,
    }
}

/// Puts everything into a map, in the way that takes less.
pub(crate) fn merge<K: Ord, V>(into: &mut BTreeMap<K, V>, mut more: BTreeMap<K, V>) {
    if into.len() / 8 > more.len() {
        into.extend(more);
    } else {
        into.append(&mut more);
    }
}

/// The same items from the other end.
pub(crate) fn directed<I: DoubleEndedIterator>(
    items: I,
    descending: bool,
) -> impl Iterator<Item = I::Item> {
    let (forward, backward) = if descending {
        (None, Some(items.rev()))
    } else {
        (Some(items), None)
    };
    forward
        .into_iter()
        .flatten()
        .chain(backward.into_iter().flatten())
}

/// The entries of two maps as if they were one.
pub(crate) fn interleave<K: Ord, V>(
    one: impl DoubleEndedIterator<Item = (K, V)>,
    other: impl DoubleEndedIterator<Item = (K, V)>,
    descending: bool,
) -> impl Iterator<Item = (K, V)> {
    let mut one = directed(one, descending).peekable();
    let mut other = directed(other, descending).peekable();
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some((a, _)), Some((b, _))) if (a < b) == descending => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}
