//! Summarises the files on which an account's login `PATH` depends, so that a change is noticed
//! without running its profile. Runs in the helper process, as the job's user.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::isolation::paths::{AsUser, UserPath};

/// What the login shells of all accounts read, and where their shells are set.
const OF_HOST: [&str; 3] = ["/etc/profile", "/etc/profile.d", "/etc/passwd"];

/// Changes with the hidden files in `home`, the names of its directories and the names in the
/// hidden ones, with the host's profile, and with the files `sourced`.
pub(super) fn fingerprint(user: &AsUser<'_>, home: &UserPath, sourced: &[UserPath]) -> u64 {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = OF_HOST.map(PathBuf::from).into();
    files.extend(entries(OF_HOST[1].as_ref()).map(|entry| entry.path()));
    files.extend(sourced.iter().map(|path| user.path(path).to_owned()));
    let mut directories = Vec::new();
    for entry in entries(user.path(home)) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_hidden = name.starts_with('.');
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let modified = is_hidden.then(|| entry.metadata().ok()?.modified().ok());
            directories.push((name, modified));
        } else if is_hidden && !name.contains("history") {
            // Shells and interpreters write their history all the time.
            files.push(entry.path());
        }
    }
    files.sort();
    directories.sort();
    let mut hasher = DefaultHasher::new();
    directories.hash(&mut hasher);
    for path in files {
        (version(&path), path).hash(&mut hasher);
    }
    hasher.finish()
}

fn version(path: &Path) -> Option<(u64, i64, i64, u64)> {
    path.is_file().then_some(())?;
    // Opening a file makes an NFS client ask its server.
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path);
    let status = opened.and_then(|file| file.metadata()).ok()?;
    Some((
        status.ino(),
        status.ctime(),
        status.ctime_nsec(),
        status.len(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::user::Credentials;

    #[test]
    fn only_what_a_profile_may_read_counts() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        fs::create_dir(at("tools")).unwrap();
        let own = Credentials::own();
        let user = AsUser::permanently(&own).unwrap();
        let now = || fingerprint(&user, &home.path().into(), &[at("tools/env.sh").into()]);
        for (name, counts) in [
            ("result.txt", false),
            ("tools/other", false),
            (".bash_history", false),
            (".zprofile", true),
            ("tools/env.sh", true),
        ] {
            let before = now();
            fs::write(at(name), "new").unwrap();
            assert_eq!(now() != before, counts, "{name}");
        }
        let before = now();
        fs::create_dir(at("bin")).unwrap();
        assert_ne!(now(), before);
    }
}
