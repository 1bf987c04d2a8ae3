//! Checks that the data directory belongs to this agent, using a marker file that the first agent
//! writes.
//!
//! In a foreign directory the agent would mistake other files for its own leftovers, so it refuses
//! to start there and changes nothing.
//!
//! Any agent may use an empty directory. A directory without a marker is accepted if it looks like
//! one from a release that wrote no marker: only known names in the top two levels. Entries that a
//! file system creates for itself are ignored, because an administrator may mount a file system
//! here or on any subdirectory.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::attempt::record;
use crate::layout::{Dirs, attempt_of};
use crate::os::clock;
use crate::os::file::replace_durably;
use crate::storage::volumes;

const NAME: &str = "owner";
/// The start of the marker; the node's name follows.
const AGENT: &str = "trainyard-agent ";
/// What file systems hold when they are made, or show of their snapshots and quotas.
const OF_FILE_SYSTEMS: [&str; 6] = [
    "lost+found",
    ".snapshot",
    ".snapshots",
    ".zfs",
    "aquota.group",
    "aquota.user",
];
/// Most bytes of files with a line or two, and of the record of mounts.
const SHORT: u64 = 1_024;
const RECORD: u64 = 16 * 1_024 * 1_024;

/// A directory that this agent must not use.
#[derive(Debug, thiserror::Error)]
pub enum OwnerError {
    /// It holds what no agent made.
    #[error(
        "data_dir: {} contains {}, which no agent created; choose an empty directory, such as {}",
        dir.display(), found.display(), dir.join("trainyard-agent").display()
    )]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// What is in it, relative.
        found: PathBuf,
    },
    /// Jobs of another node run from it.
    #[error(
        "data_dir: {} contains running jobs of node {other}, but this is node {node}; choose an empty directory, or run the agent of \
         {other} until those jobs have finished", dir.display()
    )]
    OtherNode {
        /// The directory.
        dir: PathBuf,
        /// Whose it is.
        other: String,
        /// This node.
        node: String,
    },
    /// The directory cannot be read.
    #[error("data_dir: {}: {error}", dir.display())]
    Unreadable {
        /// The directory.
        dir: PathBuf,
        /// The system's words.
        error: io::Error,
    },
}

/// Checks that the agent of this node may use a directory, which need not exist. Changes nothing.
///
/// # Errors
/// See [`OwnerError`].
pub(super) fn check(dir: &Path, node: &str) -> Result<(), OwnerError> {
    let unreadable = |error| OwnerError::Unreadable {
        dir: dir.to_owned(),
        error,
    };
    match noted(dir).map_err(unreadable)? {
        Some(other) if other != node && has_running_jobs(dir) => Err(OwnerError::OtherNode {
            dir: dir.to_owned(),
            other,
            node: node.to_owned(),
        }),
        Some(_) => Ok(()),
        None => match foreign(dir).map_err(unreadable)? {
            Some(found) => Err(OwnerError::Foreign {
                dir: dir.to_owned(),
                found,
            }),
            None => Ok(()),
        },
    }
}

/// Leaves the note, once the directory has been checked.
///
/// # Errors
/// A file operation fails.
pub(super) fn note(dir: &Path, node: &str) -> io::Result<()> {
    if noted(dir)?.is_some_and(|known| known == node) {
        return Ok(());
    }
    replace_durably(&dir.join(NAME), format!("{AGENT}{node}\n").as_bytes())
}

/// What a copy of the directory does not share with it: its inode and its time of creation. The
/// device number is left out, because it can change with each mount.
pub(super) fn id(directory: &Path) -> io::Result<String> {
    let found = fs::metadata(directory)?;
    let created = found.created().unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(format!("{:x}-{:x}", found.ino(), created.as_nanos()))
}

/// The node in the note. A scheduler leaves another one of the same name.
fn noted(dir: &Path) -> io::Result<Option<String>> {
    match fs::read(dir.join(NAME)) {
        Ok(text) => {
            let text = String::from_utf8_lossy(&text).into_owned();
            Ok(text.trim_end().strip_prefix(AGENT).map(str::to_owned))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn has_running_jobs(dir: &Path) -> bool {
    let boot_id = clock::boot_id();
    let found = record::scan(&Dirs::new(dir.to_owned())).map(|scan| scan.found);
    found.is_ok_and(|found| {
        let mut found = found.iter();
        found.any(|attempt| !attempt.is_cleaned() && attempt.progress.boot_id == boot_id)
    })
}

/// The first thing in a directory that no agent made, relative to it.
fn foreign(dir: &Path) -> io::Result<Option<PathBuf>> {
    let mounted = volumes::mounts_below(dir)?;
    let mut own = None;
    for name in entries(dir)? {
        let path = dir.join(&name);
        let text = name.to_str().unwrap_or_default();
        let Some(holds) = known(text) else {
            return Ok(Some(name.into()));
        };
        let inside: fn(&str) -> bool = match holds {
            EntryKind::Bytes(most) if path.is_file() && path.metadata()?.len() <= most => continue,
            EntryKind::Entries(inside) if path.is_dir() => inside,
            EntryKind::Socket if path.metadata()?.file_type().is_socket() => continue,
            EntryKind::Bytes(_) | EntryKind::Entries(_) | EntryKind::Socket => {
                return Ok(Some(name.into()));
            }
        };
        for below in entries(&path)? {
            let place = Path::new(&name).join(&below);
            if !inside(below.to_str().unwrap_or_default()) {
                return Ok(Some(place));
            }
            // Volumes are two levels down, and may hang.
            if text == "mounts"
                && let Some(file) = file_in(&dir.join(&place), &mounted)?
            {
                return Ok(Some(file.strip_prefix(dir).unwrap_or(&file).to_owned()));
            }
            own.get_or_insert(place);
        }
    }
    // No agent came as far as to make any of it without this file.
    Ok(own.filter(|_| !dir.join("lock").exists()))
}

/// Anything but directories in one; nothing mounted is looked at.
fn file_in(dir: &Path, mounted: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    if mounted.iter().any(|mount| mount == dir) {
        return Ok(None);
    }
    if !dir.is_dir() {
        return Ok(Some(dir.to_owned()));
    }
    let mut entries = fs::read_dir(dir)?.flatten().filter(|entry| {
        let is_mounted = mounted.contains(&entry.path());
        !is_mounted && !entry.file_type().is_ok_and(|kind| kind.is_dir())
    });
    Ok(entries.next().map(|entry| entry.path()))
}

/// Names in a directory but those of its file system, in order. One that is missing is empty.
pub(crate) fn entries(dir: &Path) -> io::Result<Vec<OsString>> {
    let listing = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing?,
    };
    let mut names = listing
        .map(|entry| entry.map(|entry| entry.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| !is_of_file_system(name));
    names.sort();
    Ok(names)
}

/// Whether a file system has such an entry of its own.
pub(crate) fn is_of_file_system(name: &OsStr) -> bool {
    OF_FILE_SYSTEMS.iter().any(|known| name == *known)
}

/// What an entry of a data directory is.
enum EntryKind {
    /// A file of so many bytes at most.
    Bytes(u64),
    /// A directory with entries of such names.
    Entries(fn(&str) -> bool),
    /// A Unix socket.
    Socket,
}

/// What agents lay down, see [`crate::layout`].
fn known(name: &str) -> Option<EntryKind> {
    Some(match name.strip_suffix(".new").unwrap_or(name) {
        "lock" | "boot" | "reboot" | "term" | "vouched" | "resolved" | "accounts" => {
            EntryKind::Bytes(SHORT)
        }
        // Of an agent whose note was removed.
        "gpus.json" | "mounted.json" | "known-mounts.json" | "users.json" => {
            EntryKind::Bytes(RECORD)
        }
        "known-gpus.json" | "known-ports.json" | "task-users.json" => EntryKind::Bytes(RECORD),
        "reboot.log" | "lease" | "addresses" | "checks.json" => EntryKind::Bytes(RECORD),
        "sign-in.sock" => EntryKind::Socket,
        "attempts" | "spool" => {
            EntryKind::Entries(|name| attempt_of(name).is_some_and(|(uid, _)| is_uuid(uid)))
        }
        "jobs" => EntryKind::Entries(|name| {
            let parts = name.split_once('-');
            parts.is_some_and(|(uid, number)| uid.len() == 12 && is_hex(uid) && is_number(number))
        }),
        "caches" => EntryKind::Entries(is_number),
        "remote" => EntryKind::Entries(|name| is_hex(name) || matches!(name, "cache" | "uploads")),
        "mounts" => EntryKind::Entries(|name| !name.starts_with('.')),
        "file-servers" => EntryKind::Entries(is_uuid),
        "containers" => EntryKind::Entries(|name| {
            let kept = [
                "caches", "images", "private", "pulled", "runtime", "trash", "unpacked",
            ];
            kept.contains(&name) || name.starts_with("trainyard-")
        }),
        "setup" => EntryKind::Entries(|name| {
            let name = name.strip_suffix(".new").unwrap_or(name);
            let run = name.strip_prefix("run-").is_some_and(is_number);
            run || matches!(name, "order.pb" | "setup.json")
        }),
        "nfs" => EntryKind::Entries(|name| {
            let name = name.strip_suffix(".new").unwrap_or(name);
            name.starts_with("ganesha.")
                || matches!(name, "recovery" | "server.json" | "wanted.pb" | "ids.json")
        }),
        "tools" => EntryKind::Entries(|name| {
            name.starts_with("trainyard")
                || name.contains(".so")
                || matches!(
                    name,
                    "bash-env" | "bin" | "job.sock" | "slurm" | "slurm-container"
                )
        }),
        // Some keep the agent's settings beside its data.
        "agent.toml" => EntryKind::Bytes(RECORD),
        "tls" => EntryKind::Entries(|name| name.ends_with(".pem")),
        _ => return None,
    })
}

fn is_uuid(text: &str) -> bool {
    let lengths = text.split('-').map(str::len);
    lengths.eq([8, 4, 4, 4, 12]) && text.split('-').all(is_hex)
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "11111111-2222-3333-4444-555555555555";

    /// A directory with these files.
    fn holding(files: &[&str]) -> tempfile::TempDir {
        let place = tempfile::tempdir().unwrap();
        for file in files {
            let path = place.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            if file.ends_with('/') {
                fs::create_dir_all(&path).unwrap()
            } else {
                fs::write(&path, "").unwrap()
            }
        }
        place
    }

    fn found(files: &[&str]) -> Option<String> {
        match check(holding(files).path(), "n1") {
            Ok(()) => None,
            Err(OwnerError::Foreign { found, .. }) => Some(found.display().to_string()),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn a_directory_keeps_its_id_while_its_files_change() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let before = id(one.path()).unwrap();
        note(one.path(), "node-1").unwrap();
        note(other.path(), "node-1").unwrap();
        assert_eq!(id(one.path()).unwrap(), before);
        assert_ne!(id(other.path()).unwrap(), before);
    }

    #[test]
    fn only_an_agents_directory_is_taken() {
        let attempt = format!("attempts/{UID}-1/assignment.pb");
        let spool = format!("spool/{UID}-1/stdout.txt");
        let left = [
            "lock",
            "lease",
            "boot",
            "term",
            "lost+found/x",
            "jobs/lost+found/",
            "jobs/111111112222-1/data",
            "mounts/w/c/",
            "tools/libc.so.6",
            "containers/images/x",
            "nfs/ganesha.conf",
            "setup/run-1/work/x",
            &attempt,
            &spool,
        ];
        assert_eq!(found(&left), None);
        assert_eq!(found(&[]), None);
        assert_eq!(found(&["lost+found/"]), None);
        assert_eq!(found(&["jobs/", "attempts/", "spool/", "mounts/"]), None);
        for foreign in [
            "jobs/alice/thesis",
            "attempts/2026/results",
            "spool/mail",
            "mounts/backup/disk.img",
            "notes",
            "owner",
        ] {
            let path = found(&[&left[..], &[foreign]].concat()).expect(foreign);
            assert!(foreign.starts_with(&path), "{foreign}: {path}");
        }
        // No agent ever ran here.
        assert_eq!(
            found(&["mounts/alice/photos/x"]).as_deref(),
            Some("mounts/alice")
        );
    }

    #[test]
    fn a_note_stays_whatever_comes_later() {
        let place = tempfile::tempdir().unwrap();
        check(&place.path().join("new"), "n1").unwrap();
        note(place.path(), "n1").unwrap();
        fs::create_dir_all(place.path().join("jobs/alice")).unwrap();
        check(place.path(), "n1").unwrap();
        // A host that got another name.
        check(place.path(), "n2").unwrap();

        fs::write(place.path().join(NAME), "yard 1\n").unwrap();
        let error = check(place.path(), "n1").unwrap_err().to_string();
        assert!(error.contains("which no agent created"), "{error}");
    }
}
