//! Opens, reads and atomically replaces the agent's own files, which other users cannot read.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use trainyard_runtime::daemon::atomic_file;

/// Replaces a file as a whole; a reader sees the old or the new bytes.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    atomic_file::replace(path, bytes, 0o600)
}

/// As [`replace`], but the new contents survive a power cut.
pub(crate) fn replace_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    atomic_file::replace_durably(path, bytes, 0o600)
}

/// Durably replaces a file of one short line, also on a full disk: there the line is written into
/// the block of the old one.
pub(crate) fn replace_line(path: &Path, line: &str) -> io::Result<()> {
    let text = format!("{line}\n");
    replace_durably(path, text.as_bytes()).or_else(|error| {
        let mut file = File::options().write(true).open(path).map_err(|_| error)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()
    })
}

/// As [`replace`], with a value as JSON.
pub(crate) fn replace_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace(path, &serde_json::to_vec(value)?)
}

/// The value in a JSON file. `None` if the file is missing, unreadable or damaged.
pub(crate) fn load_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Opens or creates a file for reading and writing, and keeps its contents.
pub(crate) fn open_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.mode(0o600).open(path)
}

/// Opens or creates a file for appending.
pub(crate) fn append_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.append(true).create(true).mode(0o600).open(path)
}

/// The last `most` bytes of a file, as text.
pub(crate) fn tail(path: &Path, most: u64) -> io::Result<String> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut text = vec![0; usize::try_from(length.min(most)).unwrap_or(0)];
    file.read_exact_at(&mut text, length.saturating_sub(most))?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}
