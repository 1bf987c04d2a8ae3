//! The node's cache of blocks, which the daemons of all its mounts share through the disk.
//!
//! ```text
//! blocks/XX/NAME   a block. Its time is that of its last use
//! limits/SCOPE     the size that a binding has asked for
//! size             how many bytes the blocks take; locked while it is changed
//! downloads        one byte of it is locked for each block that is on its way
//! ```
//!
//! A block's name is a hash of its binding, its object's version and its range, so a block never
//! changes. It gets that name only when it is complete, and the agent starts a new cache at each
//! boot, so nothing needs a sync. A reader keeps the block open, so any block can be evicted.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use rustix::fs::statvfs;
use trainyard_runtime::private_dir;

/// The least space that a file takes on a disk.
const PAGE_BYTES: u64 = if cfg!(test) { 1 } else { 4096 };
const DIRECTORIES: u32 = if cfg!(test) { 2 } else { 256 };
/// The oldest blocks are chosen among at least this many, so that a large cache is never read
/// whole.
const SAMPLE: usize = 4096;
/// With less than 1/N of the disk free, the files of finished jobs make room for other jobs. The
/// cache stays out of that part.
pub const FREE_PART: u64 = 20;

/// Identifies a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name(u128);

impl Name {
    pub(crate) fn of(text: &str) -> Self {
        let hash = digest(&SHA256, text.as_bytes());
        let bytes = hash.as_ref().first_chunk().copied();
        Self(u128::from_be_bytes(bytes.unwrap_or_default()))
    }
}

/// One process's access to the cache.
#[derive(Debug)]
pub struct Cache {
    directory: PathBuf,
    victims: Mutex<Victims>,
}

#[derive(Debug, Default)]
struct Victims {
    /// With their times, the oldest last.
    blocks: Vec<(SystemTime, PathBuf)>,
    next_directory: u32,
}

/// What a file takes on a disk.
pub(crate) fn space(length: u64) -> u64 {
    length.next_multiple_of(PAGE_BYTES)
}

impl Cache {
    /// Touches no file.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            victims: Mutex::default(),
        }
    }

    /// Records the size that a binding asks for. The largest counts.
    pub(crate) fn join(&self, scope: Name, limit: u64) -> io::Result<()> {
        let limits = self.directory.join("limits");
        private_dir::create(&limits)?;
        let file = open_shared(&limits.join(format!("{:032x}", scope.0)))?;
        file.write_all_at(&limit.to_le_bytes(), 0)?;
        // A full disk could not create them later.
        open_shared(&self.directory.join("downloads"))?;
        self.count(|bytes| bytes)
    }

    /// How many bytes the blocks may take. `least`: what reading needs, even on a disk that is
    /// short of space. Beyond that, the cache leaves as much free as it takes.
    pub(crate) fn limit(&self, least: u64) -> u64 {
        let limits = fs::read_dir(self.directory.join("limits"));
        let read = |entry: fs::DirEntry| Some(number(&File::open(entry.path()).ok()?));
        let wanted = limits.into_iter().flatten().flatten().filter_map(read);
        let wanted = wanted.max().unwrap_or(least);
        let Ok(disk) = statvfs(&self.directory) else {
            return wanted;
        };
        let available = self
            .bytes()
            .saturating_add(disk.f_bavail.saturating_mul(disk.f_frsize));
        let reserved = disk.f_blocks.saturating_mul(disk.f_frsize) / FREE_PART;
        let spare = available.saturating_sub(reserved) / 2;
        wanted.min(spare.max(least.min(available / 2)))
    }

    fn path(&self, name: Name) -> PathBuf {
        let directory = name.0 as u32 % DIRECTORIES;
        (self.directory).join(format!("blocks/{directory:02x}/{:032x}", name.0))
    }

    pub(crate) fn has(&self, name: Name) -> bool {
        self.path(name).exists()
    }

    /// Opens a block, and makes it the last to be evicted.
    pub(crate) fn open(&self, name: Name) -> Option<File> {
        let file = File::open(self.path(name)).ok()?;
        let _ = file.set_modified(SystemTime::now());
        Some(file)
    }

    /// Waits until no other thread or process downloads the block. They then wait until the result
    /// is dropped, or this process dies.
    pub(crate) fn claim(&self, name: Name) -> io::Result<File> {
        let file = open_shared(&self.directory.join("downloads"))?;
        let byte = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: (name.0 >> 66) as libc::off_t,
            l_len: 1,
            l_pid: 0,
        };
        fcntl(&file, FcntlArg::F_OFD_SETLKW(&byte))?;
        Ok(file)
    }

    /// Moves a complete block into the cache. The caller has claimed it.
    pub(crate) fn insert(&self, name: Name, from: &Path, length: u64) -> io::Result<()> {
        let path = self.path(name);
        private_dir::create(path.parent().unwrap_or(&path))?;
        // Counted first, so that a process that dies here cannot make the cache exceed its limit.
        self.count(|bytes| bytes.saturating_add(space(length)))?;
        fs::rename(from, path).inspect_err(|_| self.uncount(length))
    }

    /// How many bytes the blocks take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        File::open(self.directory.join("size")).map_or(0, |file| number(&file))
    }

    fn count(&self, change: impl FnOnce(u64) -> u64) -> io::Result<()> {
        let file = open_shared(&self.directory.join("size"))?;
        file.lock()?;
        file.write_all_at(&change(number(&file)).to_le_bytes(), 0)
    }

    fn uncount(&self, length: u64) {
        let _ = self.count(|bytes| bytes.saturating_sub(space(length)));
    }

    /// Evicts the blocks that were used longest ago, until the rest take at most `limit` bytes.
    pub fn trim_to(&self, limit: u64) {
        // Blocks that are added meanwhile must not keep this call going.
        let mut left = self.bytes().saturating_sub(limit);
        while left > 0 && self.bytes() > limit {
            let Some((time, path)) = self.next_victim() else {
                return;
            };
            if let Ok(found) = fs::metadata(&path)
                && found.modified().is_ok_and(|modified| modified == time)
            {
                match fs::remove_file(path) {
                    Ok(()) => self.uncount(found.len()),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(_) => return,
                }
                left = left.saturating_sub(space(found.len()));
            }
        }
    }

    fn next_victim(&self) -> Option<(SystemTime, PathBuf)> {
        let mut victims = self.victims.lock();
        if victims.blocks.is_empty() {
            self.choose(&mut victims);
        }
        victims.blocks.pop()
    }

    /// Finds the older half of a sample.
    fn choose(&self, victims: &mut Victims) {
        let (before, mut total, mut directories) = (self.bytes(), 0, 0);
        while victims.blocks.len() < SAMPLE && directories < DIRECTORIES {
            let name = format!("blocks/{:02x}", victims.next_directory);
            victims.next_directory = (victims.next_directory + 1) % DIRECTORIES;
            directories += 1;
            let entries = fs::read_dir(self.directory.join(name));
            for entry in entries.into_iter().flatten().flatten() {
                if let Ok(found) = entry.metadata()
                    && let Ok(time) = found.modified()
                {
                    total += space(found.len());
                    victims.blocks.push((time, entry.path()));
                }
            }
        }
        // The sample is the whole cache, so it corrects the count, unless that has just changed.
        if directories == DIRECTORIES {
            let _ = self.count(|bytes| if bytes == before { total } else { bytes });
        }
        victims.blocks.sort_unstable();
        victims.blocks.truncate(victims.blocks.len().div_ceil(2));
        victims.blocks.reverse();
    }
}

fn open_shared(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path)
}

/// The number that a file holds. An empty one holds 0.
fn number(file: &File) -> u64 {
    let mut bytes = [0; 8];
    let _ = file.read_at(&mut bytes, 0);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_share_one_limit_and_the_oldest_block_leaves_first() {
        let directory = tempfile::tempdir().unwrap();
        let caches = [(); 2].map(|()| Cache::new(directory.path().join("cache")));
        caches[0].join(Name::of("large"), 30).unwrap();
        caches[1].join(Name::of("small"), 10).unwrap();
        assert_eq!(caches[1].limit(0), 30);
        let names = ["a", "b", "c", "d"].map(Name::of);
        for (name, cache) in names.iter().zip(caches.iter().cycle()) {
            let block = directory.path().join("block");
            fs::write(&block, [0; 10]).unwrap();
            cache.insert(*name, &block, 10).unwrap();
            cache.open(*name).unwrap();
        }
        caches[1].open(names[0]).unwrap();
        caches[0].trim_to(30);
        assert_eq!(
            names.map(|name| caches[1].has(name)),
            [true, false, true, true]
        );

        // As after a process was killed between counting a block and moving it.
        caches[0].count(|bytes| bytes + 1000).unwrap();
        caches[1].trim_to(0);
        assert_eq!((caches[0].bytes(), caches[0].has(names[0])), (0, false));
    }
}
