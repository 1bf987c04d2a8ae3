//! Reads and writes certificate and key files. Writes are atomic, and only the owner can read a
//! key.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::error::TlsError;
use crate::daemon::atomic_file;
use crate::private_dir;

pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;
/// Read limit, far above the size of any certificate.
const MAX_LEN: u64 = 1 << 20;

/// Creates `dir` and its missing parents with mode 0700.
pub(super) fn make_dir(dir: &Path) -> Result<(), TlsError> {
    private_dir::create(dir).map_err(|error| write_error(dir, error))
}

/// Writes `text` to `path` with `mode`, durably, replacing what was there.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    atomic_file::replace_durably(path, text.as_bytes(), mode)
        .map_err(|error| write_error(path, error))
}

fn write_error(path: &Path, error: io::Error) -> TlsError {
    TlsError::Write {
        path: path.to_owned(),
        error,
    }
}

fn read_error(path: &Path, error: io::Error, hint: &'static str) -> TlsError {
    let path = path.to_owned();
    TlsError::Read { path, error, hint }
}

/// Reads a certificate; `hint` says what to do when it is missing.
pub(super) fn read(path: &Path, hint: &'static str) -> Result<String, TlsError> {
    read_inner(path).map_err(|error| read_error(path, error, hint))
}

/// Replaces a private key durably, with mode 0600.
pub fn write_key(path: &Path, text: &str) -> Result<(), TlsError> {
    write(path, text, PRIVATE)
}

/// Reads a private key, and rejects a world-readable one. Group access is allowed, because the
/// packages use it. `hint` says what to do if the file is missing.
pub fn read_key(path: &Path, hint: &'static str) -> Result<String, TlsError> {
    let text = read(path, hint)?;
    let metadata = fs::metadata(path).map_err(|error| read_error(path, error, hint))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o007 != 0 {
        return Err(TlsError::KeyExposed {
            path: path.to_owned(),
            mode,
        });
    }
    Ok(text)
}

fn read_inner(path: &Path) -> io::Result<String> {
    let length = fs::metadata(path)?.len();
    if length > MAX_LEN {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is too large to be a certificate or key",
        ));
    }
    crate::text_file::open(path)
}
