//! The directory of a mount on the node's disk. The agent reads it, also after the mount has died.
//!
//! ```text
//! files/N    the local copy of a file
//! unsent/N   a symbolic link to that file's key, while the store lacks some of its data
//! calls/N    exists while a program waits for a change to be stored
//! refusal    the last request that the store has refused
//! failure    the first upload that has failed
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// See the module.
#[derive(Debug, Clone)]
pub struct Record(pub PathBuf);

/// A file with data that the store does not have.
#[derive(Debug, Clone)]
pub struct Unsent {
    /// Its path in the mount.
    pub key: PathBuf,
    /// Its local copy.
    pub copy: PathBuf,
}

impl Record {
    pub(crate) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(self.0.join("files"))?;
        fs::create_dir_all(self.0.join("calls"))?;
        fs::create_dir_all(self.0.join("unsent"))
    }

    pub(crate) fn copy(&self, number: u64) -> PathBuf {
        self.0.join(format!("files/{number}"))
    }

    fn link(&self, copy: &Path) -> PathBuf {
        let name = copy.file_name().unwrap_or_default();
        self.0.join("unsent").join(name)
    }

    pub(crate) fn add_unsent(&self, copy: &Path, key: &str) -> io::Result<()> {
        std::os::unix::fs::symlink(key, self.link(copy))
    }

    pub(crate) fn remove_unsent(&self, copy: &Path) {
        let _ = fs::remove_file(self.link(copy));
    }

    /// The files that the store does not have yet.
    ///
    /// # Errors
    /// The node's disk fails.
    pub fn unsent(&self) -> io::Result<Vec<Unsent>> {
        let mut files = Vec::new();
        let entries = match fs::read_dir(self.0.join("unsent")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let copy = self.0.join("files").join(entry.file_name());
            files.extend(entry.path().read_link().map(|key| Unsent { key, copy }));
        }
        Ok(files)
    }

    pub(crate) fn during_call<T>(&self, number: u64, call: impl FnOnce() -> T) -> T {
        let path = self.0.join(format!("calls/{number}"));
        let _ = fs::write(&path, "");
        let result = call();
        let _ = fs::remove_file(path);
        result
    }

    /// Whether a program has been waiting in `close`, `fsync` or `rename` for a second or more.
    #[must_use]
    pub fn keeps_program_waiting(&self) -> bool {
        let calls = fs::read_dir(self.0.join("calls"))
            .into_iter()
            .flatten()
            .flatten();
        let mut ages =
            calls.filter_map(|call| call.metadata().ok()?.modified().ok()?.elapsed().ok());
        ages.any(|age| age >= Duration::from_secs(1))
    }

    pub(crate) fn set_refusal(&self, message: &str) {
        let _ = fs::write(self.0.join("refusal"), message);
    }

    /// The store's message for the last request that it has refused. Programs get only `EACCES`.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.read("refusal")
    }

    pub(crate) fn set_failure(&self, message: &str) -> io::Result<()> {
        fs::write(self.0.join("failure"), message)
    }

    /// Why an upload has failed. The mount then accepts no further change.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.read("failure")
    }

    fn read(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.0.join(name)).ok();
        text.filter(|text| !text.is_empty())
    }
}
