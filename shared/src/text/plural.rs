//! Singular and plural forms of the nouns in messages.

use std::borrow::Cow;

/// The form of a regular noun that goes with a number: `job` or `jobs`, `entry` or `entries`.
#[must_use]
pub fn noun(number: u64, singular: &str) -> Cow<'_, str> {
    match singular.strip_suffix("ry") {
        _ if number == 1 => singular.into(),
        Some(stem) => format!("{stem}ries").into(),
        None => format!("{singular}s").into(),
    }
}

/// A number with its noun: `1 node`, `2 nodes`, `3 entries`.
#[must_use]
pub fn count(number: u64, singular: &str) -> String {
    format!("{number} {}", noun(number, singular))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(count(0, "job"), "0 jobs");
        assert_eq!(count(1, "entry"), "1 entry");
        assert_eq!(count(2, "entry"), "2 entries");
        assert_eq!(count(2, "key"), "2 keys");
    }
}
