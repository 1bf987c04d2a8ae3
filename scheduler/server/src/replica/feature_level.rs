//! Records the installation's feature level in the data directory, so that an older release refuses
//! to start before it modifies anything.
//!
//! The file can only refuse a start. The log and its snapshot are authoritative: without the file,
//! an older release stops when it reads them.

use std::path::{Path, PathBuf};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trainyard_core::levels::{Level, MemberRelease};
use trainyard_replication::{MemberProgress, Status};
use trainyard_runtime::daemon::atomic_file;

/// The file in the data directory.
pub(crate) const NAME: &str = "feature-level";

/// This release, as members tell each other.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The data is of a group that has risen above what this release knows.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the installation has reached {group}, but this release ({VERSION}) supports only up to level {}: start the release that this scheduler \
     ran before ({version}), or a newer one, without TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL. The feature level cannot be lowered; nothing was changed",
    .known.number()
)]
pub struct TooOld {
    group: Level,
    version: String,
    known: Level,
}

/// Refuses a data directory whose note is above what is known here.
pub fn check(data_dir: &Path, known: Level) -> Result<(), TooOld> {
    let Ok(text) = std::fs::read_to_string(data_dir.join(NAME)) else {
        return Ok(());
    };
    let Some((number, version)) = text.trim().split_once(' ') else {
        return Ok(());
    };
    match number.parse().map(Level::new) {
        Ok(group) if !known.supports(group) => Err(TooOld {
            group,
            version: version.to_owned(),
            known,
        }),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// What the members run, as far as it is known here.
pub fn releases(log: &Status) -> Vec<MemberRelease> {
    let release = |member: &MemberProgress| {
        let release = log.releases.get(&member.id);
        MemberRelease {
            member: format!("members/{}", member.id),
            version: release.map_or_else(String::new, |release| release.version.clone()),
            knows: release
                .filter(|_| member.recent_active)
                .map(|release| Level::new(release.feature_level)),
        }
    };
    log.members.iter().map(release).collect()
}

/// Tells the log of this daemon when the group has risen, and keeps the note, until the daemon
/// stops.
pub async fn follow(
    mut group: watch::Receiver<Level>,
    data_dir: PathBuf,
    stopping: CancellationToken,
) {
    loop {
        let level = *group.borrow_and_update();
        if level != Level::LOWEST {
            tracing::info!("the schedulers are at {level}");
            let data_dir = data_dir.clone();
            let noted = tokio::task::spawn_blocking(move || note(&data_dir, level)).await;
            if let Ok(Err(error)) = noted {
                tracing::warn!(%error, "cannot record the feature level in the data directory");
            }
        }
        tokio::select! {
            // What has risen before the stop is noted before the end, also when the wake-up for it
            // is still on its way.
            biased;
            changed = group.changed() => if changed.is_err() { return },
            () = stopping.cancelled() => if !matches!(group.has_changed(), Ok(true)) { return },
        }
    }
}

fn note(data_dir: &Path, level: Level) -> std::io::Result<()> {
    let text = format!("{} {VERSION}\n", level.number());
    atomic_file::replace_durably(&data_dir.join(NAME), text.as_bytes(), 0o644)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_note_above_what_is_known_refuses() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path(), Level::LOWEST).unwrap();
        note(dir.path(), Level::new(2)).unwrap();
        check(dir.path(), Level::new(2)).unwrap();
        let words = check(dir.path(), Level::LOWEST).unwrap_err().to_string();
        assert!(
            words.contains("feature level 2") && words.contains("or a newer one"),
            "{words}"
        );
        std::fs::write(dir.path().join(NAME), "torn").unwrap();
        check(dir.path(), Level::LOWEST).unwrap();
    }
}
