//! The releases that `tests/data/releases` lists.

/// Each release's feature level and commit, oldest first.
pub fn all() -> impl Iterator<Item = (u32, &'static str)> {
    include_str!("../../data/releases")
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            Some((words.next()?.parse().ok()?, words.next()?))
        })
}

/// The feature level and commit of the last release.
pub fn last() -> (u32, &'static str) {
    all().last().unwrap_or_default()
}

/// Each level that has fixtures, and their directory in `tests/data/formats`. Level 1 is older than
/// the first release.
pub fn fixtures() -> impl Iterator<Item = (u32, String)> {
    let levels = std::iter::once(1).chain(all().map(|(level, _)| level));
    levels.map(|level| (level, format!("level-{level}")))
}
