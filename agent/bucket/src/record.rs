//! The directory of a mount on the node's disk. The agent reads it, also after the mount has died.
//!
//! ```text
//! files/N    the local copy of a file
//! unsent/N   a symbolic link to that file's key, while the store lacks some of its data
//! calls/N    exists while a program waits for a change to be stored
//! refusal    the last request that the store has denied
//! failure    the first data that was lost
//! error      instead of that, the first other request that the store has kept failing
//! reserve    disk space for either
//! conflicts  a line for each file that could not simply replace its object
//! notes      lines for the job's log
//! confirm    a socket that answers when the store has all closed files and all logs
//! ```

use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

/// The answer of the socket.
pub const CONFIRMATION: u8 = b'+';
const RESERVE_BYTES: usize = 8192;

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
        fs::create_dir_all(self.0.join("unsent"))?;
        fs::write(self.0.join("reserve"), [b' '; RESERVE_BYTES])
    }

    /// The path of a socket has at most 107 bytes, so it starts at a descriptor.
    fn with_socket<T>(&self, work: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
        let directory = fs::File::open(&self.0)?;
        work(format!("/proc/self/fd/{}/confirm", directory.as_raw_fd()))
    }

    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        self.with_socket(UnixListener::bind)
    }

    /// Makes the mount upload all closed files and all logs. It then sends [`CONFIRMATION`].
    /// Old data: `None` for the mount of an attempt that ended before the upgrade to 0.2.0. Its
    /// daemon has no socket, because it uploads only at `close`.
    ///
    /// # Errors
    /// The daemon has exited.
    pub fn ask_for_confirmation(&self) -> io::Result<Option<UnixStream>> {
        match self.with_socket(UnixStream::connect) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            stream => stream.map(Some),
        }
    }

    pub(crate) fn copy(&self, number: u64) -> PathBuf {
        self.0.join(format!("files/{number}"))
    }

    fn link(&self, number: u64) -> PathBuf {
        self.0.join(format!("unsent/{number}"))
    }

    pub(crate) fn add_unsent(&self, number: u64, key: &str) -> io::Result<()> {
        std::os::unix::fs::symlink(key, self.link(number))
    }

    pub(crate) fn remove_unsent(&self, number: u64) {
        let _ = fs::remove_file(self.link(number));
    }

    /// The files that the store does not have yet.
    ///
    /// # Errors
    /// The node's disk fails, or the daemon keeps no such record.
    pub fn unsent(&self) -> io::Result<Vec<Unsent>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.0.join("unsent"))? {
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
        let _ = fs::remove_file(self.0.join("reserve"));
        fs::write(self.0.join("failure"), message)
    }

    pub(crate) fn set_store_error(&self, message: &str) -> io::Result<()> {
        let _ = fs::remove_file(self.0.join("reserve"));
        fs::write(self.0.join("error"), message)
    }

    /// Why a program has got an error instead of a file or a listing. The mount then accepts no
    /// further change.
    #[must_use]
    pub fn store_error(&self) -> Option<String> {
        self.read("error")
    }

    /// Whether the mount accepts no further change.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failure().is_some() || self.store_error().is_some()
    }

    pub(crate) fn add_note(&self, message: &str) {
        let _ = self.add_line("notes", message);
    }

    /// What the job's user should know.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        self.lines("notes")
    }

    pub(crate) fn add_conflict(&self, message: &str) -> io::Result<()> {
        self.add_line("conflicts", message)
    }

    fn add_line(&self, name: &str, message: &str) -> io::Result<()> {
        let mut options = fs::File::options();
        let mut file = options.append(true).create(true).open(self.0.join(name))?;
        file.write_all(format!("{message}\n").as_bytes())
    }

    /// A message for each file that could not simply replace its object.
    #[must_use]
    pub fn conflicts(&self) -> Vec<String> {
        self.lines("conflicts")
    }

    fn lines(&self, name: &str) -> Vec<String> {
        let text = self.read(name).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Why data has not reached the store. The mount then accepts no further change.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.read("failure")
    }

    fn read(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.0.join(name)).ok();
        text.filter(|text| !text.is_empty())
    }
}
