//! Keeps the shared account on a node that has run with it, unless `agent.toml` decides. Under
//! their own accounts, its users could no longer write to their checkpoints, and the node would not
//! match the others of its cluster.

use std::path::Path;
use std::{fs, io};

use crate::config::Config;
use crate::layout::Dirs;
use crate::os::file::replace_durably;

/// Says which accounts the node's jobs had at the last start.
const NAME: &str = "accounts";
const SHARED: &str = "shared\n";
const PERSONAL: &str = "personal\n";

/// Returns the settings that apply to this data directory, and records their accounts. Call it
/// before the boot is recorded.
///
/// # Errors
/// The record cannot be read or written.
pub(super) fn settle(config: &Config, dirs: &Dirs) -> io::Result<Config> {
    let path = dirs.data.join(NAME);
    let recorded = read(&path)?;
    let was_shared = match &recorded {
        Some(text) => text == SHARED,
        // Release 0.2.0 records nothing, but saves the personal accounts that it has used.
        None => dirs.data.join("boot").exists() && !dirs.users_file().exists(),
    };
    let mut config = config.clone();
    if was_shared && config.has_default_accounts {
        config.job_users = None;
    }
    let now = config.job_users.as_ref().map_or(SHARED, |_| PERSONAL);
    if recorded.as_deref() != Some(now) {
        replace_durably(&path, now.as_bytes())?;
    }
    Ok(config)
}

fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    /// Whether jobs share an account after the last of these starts, in a directory with `files`.
    fn shares(files: &[&str], starts: &[&str]) -> bool {
        let place = tempfile::tempdir().unwrap();
        let dirs = Dirs::new(place.path().to_owned());
        let touch = |name: &str| fs::write(place.path().join(name), "").unwrap();
        files.iter().copied().for_each(touch);
        let mut is_shared = false;
        for lines in starts {
            let text = format!("node = \"n\"\nschedulers = [\"s:1\"]\n{lines}");
            let config = toml::from_str::<Settings>(&text).unwrap().finish().unwrap();
            is_shared = settle(&config, &dirs).unwrap().job_users.is_none();
            touch("boot");
        }
        is_shared
    }

    #[test]
    fn only_a_directory_that_ran_with_the_shared_account_keeps_it() {
        assert!(!shares(&[], &["", ""]));
        assert!(shares(&["boot"], &["", ""]));
        assert!(shares(&[], &["", "isolate_jobs = false", ""]));
        assert!(!shares(&["boot", "users.json"], &[""]));
        for choice in ["isolate_jobs = true", "job_users = \"same\""] {
            assert!(!shares(&["boot"], &["", choice]));
            assert!(!shares(&["boot"], &["", choice, ""]));
        }
    }
}
