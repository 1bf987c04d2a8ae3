//! Records the multipart uploads that a node has started, because S3 bills their parts until they
//! are completed or aborted.
//!
//! Each has a file with the URL that aborts it. The process that is uploading locks that file, so
//! an upload whose file is not locked has been abandoned.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use parking_lot::Mutex;
use trainyard_runtime::private_dir;

/// The uploads of one [`Client`](super::Client).
#[derive(Debug)]
pub(super) struct Unfinished {
    directory: PathBuf,
    /// The record of each upload, by its ID.
    running: Mutex<HashMap<String, (PathBuf, File)>>,
}

impl Unfinished {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            running: Mutex::default(),
        }
    }

    pub(super) fn add(&self, id: &str, url: &str) -> io::Result<()> {
        private_dir::create(&self.directory)?;
        let path = self.directory.join(uuid::Uuid::new_v4().to_string());
        let mut file = File::create_new(&path)?;
        file.lock()?;
        file.write_all(url.as_bytes())?;
        self.running.lock().insert(id.to_owned(), (path, file));
        Ok(())
    }

    /// `is_closed`: the store no longer has the upload. Otherwise it is now abandoned.
    pub(super) fn end(&self, id: &str, is_closed: bool) {
        if let Some((path, _lock)) = self.running.lock().remove(id)
            && is_closed
        {
            let _ = fs::remove_file(path);
        }
    }

    /// The record and the URL of each abandoned upload.
    pub(super) fn abandoned(&self) -> Vec<(PathBuf, String)> {
        let read = |path: PathBuf| {
            let file = File::open(&path).ok()?;
            // An empty record may be about to be locked.
            let url = io::read_to_string(&file).ok().filter(|it| !it.is_empty())?;
            file.try_lock().ok().map(|()| (path, url))
        };
        let records = fs::read_dir(&self.directory).into_iter().flatten();
        records.filter_map(|it| read(it.ok()?.path())).collect()
    }
}
