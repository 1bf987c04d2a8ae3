//! The local copy of one version of a file, which is downloaded in blocks as it is read.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use parking_lot::{Condvar, Mutex};

use crate::store::Version;

pub(crate) const BLOCK_BYTES: u64 = if cfg!(test) { 16 } else { 8 << 20 };

#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) path: PathBuf,
    /// Held during a write or an upload, so that the store gets the file as it was at one moment.
    pub(crate) changing: Mutex<()>,
    /// The object that the blocks are from.
    pub(crate) source: Mutex<Version>,
    blocks: Mutex<Blocks>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct Blocks {
    /// How many blocks come from the store.
    count: u64,
    present: BTreeSet<u64>,
    claimed: BTreeSet<u64>,
}

impl Content {
    /// An empty copy of an object with this size.
    pub(crate) fn create(path: PathBuf, size: u64) -> io::Result<Self> {
        File::create(&path)?.set_len(size)?;
        Ok(Self {
            path,
            changing: Mutex::default(),
            source: Mutex::new(Version {
                size,
                ..Version::default()
            }),
            blocks: Mutex::new(Blocks {
                count: size.div_ceil(BLOCK_BYTES),
                ..Blocks::default()
            }),
            arrived: Condvar::new(),
        })
    }

    /// No descriptor is kept, because all processes of a job can open more files than one may.
    pub(crate) fn open(&self) -> io::Result<File> {
        File::options().read(true).write(true).open(&self.path)
    }

    pub(crate) fn is_complete(&self) -> bool {
        let blocks = self.blocks.lock();
        blocks.present.len() as u64 >= blocks.count
    }

    pub(crate) fn has(&self, block: u64) -> bool {
        let blocks = self.blocks.lock();
        block >= blocks.count || blocks.present.contains(&block)
    }

    /// Returns true if the caller must download the block, and then call [`Self::finish`].
    pub(crate) fn claim(&self, block: u64) -> bool {
        let mut blocks = self.blocks.lock();
        block < blocks.count && !blocks.present.contains(&block) && blocks.claimed.insert(block)
    }

    pub(crate) fn finish(&self, block: u64, is_present: bool) {
        let mut blocks = self.blocks.lock();
        blocks.claimed.remove(&block);
        blocks.present.extend(is_present.then_some(block));
        self.arrived.notify_all();
    }

    /// Waits while another thread downloads the block.
    pub(crate) fn wait(&self, block: u64) {
        let is_claimed = |blocks: &mut Blocks| blocks.claimed.contains(&block);
        self.arrived.wait_while(&mut self.blocks.lock(), is_claimed);
    }

    /// Ends all downloads, because the file is about to be truncated.
    pub(crate) fn detach(&self) {
        let mut blocks = self.blocks.lock();
        let is_busy = |blocks: &mut Blocks| !blocks.claimed.is_empty();
        self.arrived.wait_while(&mut blocks, is_busy);
        blocks.count = 0;
    }

    pub(crate) fn range(&self, block: u64) -> Range<u64> {
        block * BLOCK_BYTES..self.source.lock().size.min((block + 1) * BLOCK_BYTES)
    }
}

impl Drop for Content {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
