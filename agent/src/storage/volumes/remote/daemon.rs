//! The FUSE daemon of a remote volume, and its private directory below `DATA/remote`: its record,
//! its log and the files that it is writing.
//!
//! The daemon is no child of the agent and survives its restarts. Credentials exist only in the
//! daemon's environment, which other users cannot read. Only the recorded process is ever
//! signalled.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use ring::digest::{SHA256, digest};
use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};
use trainyard_runtime::private_dir;
use trainyard_shared::job::remote_storage;

use crate::layout::environment::Environment;
use crate::os::file::{load_json, replace_json};
use crate::os::removal::remove_tree;
use crate::os::{clock, processes};

/// The file that a daemon creates when it exits for that reason.
pub(super) const LEASE_EXPIRED: &str = "lease-expired";
/// The file that says that the agent has ended the wait of a stopped job.
const GIVEN_UP: &str = "given-up";
const LOG_KEPT_BYTES: u64 = 1 << 20;
const LOG_TAIL_BYTES: u64 = 16 << 10;

/// The daemon of one mount point. It need not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Daemon {
    pub(super) directory: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    url: String,
    boot_id: String,
    pid: i32,
    start: u64,
}

/// A name for a directory.
pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(&digest(&SHA256, bytes).as_ref()[..12])
}

impl Daemon {
    pub(crate) fn new(root: &Path, target: &Path) -> Self {
        Self {
            directory: root.join(hash(target.as_os_str().as_encoded_bytes())),
        }
    }

    /// The directory of all daemons.
    pub(super) fn root(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    fn record(&self) -> Option<Record> {
        let record: Record = load_json(&self.directory.join("daemon.json"))?;
        (record.boot_id == clock::boot_id()).then_some(record)
    }

    /// The storage for which it was started in this boot.
    pub(crate) fn url(&self) -> Option<String> {
        self.record().map(|record| record.url)
    }

    /// `None`: it is not running.
    pub(crate) fn pid(&self) -> Option<i32> {
        let record = self.record()?;
        processes::is_alive(record.pid, record.start).then_some(record.pid)
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.url()
            .is_some_and(|url| remote_storage::bucket(&url).is_some())
    }

    /// What the daemon of an object store keeps on the disk.
    pub(crate) fn files(&self) -> trainyard_bucket::record::Record {
        trainyard_bucket::record::Record(self.directory.clone())
    }

    pub(crate) fn has_lost_lease(&self) -> bool {
        self.directory.join(LEASE_EXPIRED).exists()
    }

    /// All calls that wait for the daemon then fail.
    pub(crate) fn kill(&self) {
        if let Some(pid) = self.pid() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }

    /// Records that it is killed because the processes of a stopped job are still waiting for it.
    pub(crate) fn note_given_up(&self) {
        let _ = fs::write(self.directory.join(GIVEN_UP), "");
    }

    pub(super) fn was_given_up(&self) -> bool {
        self.directory.join(GIVEN_UP).exists()
    }

    /// The variables of the running daemon.
    pub(super) fn environment(&self) -> Option<Environment> {
        let text = fs::read_to_string(format!("/proc/{}/environ", self.pid()?)).ok()?;
        let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        (!text.is_empty()).then(|| pairs.collect())
    }

    pub(super) fn start(&self, url: &str, mut command: Command) -> io::Result<Child> {
        self.remove()?;
        private_dir::create(&self.directory)?;
        let log = self.open_log()?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command.current_dir("/").spawn()?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        let record = Record {
            url: url.to_owned(),
            boot_id: clock::boot_id(),
            pid,
            start: processes::get(pid).map_or(0, |process| process.start),
        };
        if let Err(error) = replace_json(&self.directory.join("daemon.json"), &record) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            return Err(error);
        }
        Ok(child)
    }

    /// Kills it and deletes its directory.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.kill();
        remove_tree(&self.directory).map(drop)
    }

    pub(crate) fn exists(&self) -> bool {
        self.directory.exists()
    }

    fn open_log(&self) -> io::Result<File> {
        File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(self.directory.join("log"))
    }

    /// The end of its log.
    pub(super) fn log(&self) -> String {
        let mut bytes = Vec::new();
        let _ = self.open_log().and_then(|mut log| {
            let start = log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
            log.seek(SeekFrom::Start(start))?;
            log.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)
        });
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Frees the disk space of the log's start. Unlike truncation, this loses no line that is being
    /// written.
    pub(crate) fn trim_log(&self) {
        if let Ok(log) = self.open_log()
            && let Ok(status) = log.metadata()
            && let Some(length) = status.len().checked_sub(LOG_KEPT_BYTES)
        {
            let _ = fallocate(
                &log,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                0,
                length,
            );
        }
    }
}
