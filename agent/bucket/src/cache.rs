//! Which blocks of which files are on the node's disk. Touches no file.
//!
//! A block can be evicted whether or not its file is open, because the store has it. A file that
//! is being changed is *local* instead: all of it is on the disk, and it has no blocks here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::tree::Inode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Missing,
    Loading,
    Present,
}

#[derive(Debug)]
struct Block {
    bytes: u64,
    /// Its key in `Cache::order`. `None`: it is being downloaded.
    used: Option<u64>,
    /// Whether it was fetched ahead, and no read has reached it.
    is_unread: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    blocks: BTreeMap<(Inode, u64), Block>,
    /// From the least recently used.
    order: BTreeMap<u64, (Inode, u64)>,
    /// The blocks that calls are using.
    pins: Vec<(Inode, Range<u64>)>,
    local: BTreeSet<Inode>,
    counter: u64,
    pub(crate) bytes: u64,
    pub(crate) unread_bytes: u64,
}

impl Cache {
    pub(crate) fn is_local(&self, inode: Inode) -> bool {
        self.local.contains(&inode)
    }

    fn blocks_of(&self, inode: Inode) -> impl Iterator<Item = (&(Inode, u64), &Block)> {
        self.blocks.range((inode, 0)..=(inode, u64::MAX))
    }

    /// Whether the inode needs its file on the disk.
    pub(crate) fn has_file(&self, inode: Inode) -> bool {
        self.is_local(inode) || self.blocks_of(inode).next().is_some()
    }

    pub(crate) fn is_loading(&self, inode: Inode) -> bool {
        self.blocks_of(inode).any(|(_, block)| block.used.is_none())
    }

    pub(crate) fn state(&self, inode: Inode, block: u64) -> State {
        match self.blocks.get(&(inode, block)).map(|block| block.used) {
            _ if self.is_local(inode) => State::Present,
            None => State::Missing,
            Some(None) => State::Loading,
            Some(Some(_)) => State::Present,
        }
    }

    /// Reserves the space of a missing block. [`Self::touch`] or [`Self::remove`] must follow.
    pub(crate) fn claim(&mut self, inode: Inode, block: u64, bytes: u64, is_unread: bool) {
        self.bytes += bytes;
        self.unread_bytes += if is_unread { bytes } else { 0 };
        let claimed = Block {
            bytes,
            used: None,
            is_unread,
        };
        self.blocks.insert((inode, block), claimed);
    }

    /// Makes a block present, and the last to be evicted.
    pub(crate) fn touch(&mut self, inode: Inode, block: u64, is_read: bool) {
        let Some(found) = self.blocks.get_mut(&(inode, block)) else {
            return;
        };
        self.counter += 1;
        if let Some(earlier) = found.used.replace(self.counter) {
            self.order.remove(&earlier);
        }
        self.order.insert(self.counter, (inode, block));
        if is_read && std::mem::take(&mut found.is_unread) {
            self.unread_bytes -= found.bytes;
        }
    }

    pub(crate) fn remove(&mut self, inode: Inode, block: u64) {
        self.touch(inode, block, true);
        if let Some(found) = self.blocks.remove(&(inode, block)) {
            self.order.remove(&self.counter);
            self.bytes -= found.bytes;
        }
    }

    /// Forgets all blocks of a file, and says whether it is local from now on.
    pub(crate) fn reset(&mut self, inode: Inode, is_local: bool) {
        let blocks: Vec<u64> = self.blocks_of(inode).map(|(key, _)| key.1).collect();
        blocks
            .into_iter()
            .for_each(|block| self.remove(inode, block));
        self.local.remove(&inode);
        self.local.extend(is_local.then_some(inode));
    }

    pub(crate) fn pin(&mut self, inode: Inode, blocks: Range<u64>) {
        self.pins.push((inode, blocks));
    }

    pub(crate) fn unpin(&mut self, inode: Inode, blocks: &Range<u64>) {
        let mut pins = self.pins.iter();
        if let Some(index) = pins.position(|pin| (pin.0, &pin.1) == (inode, blocks)) {
            self.pins.swap_remove(index);
        }
    }

    /// The block to evict next, if the cache has more than `limit` bytes.
    pub(crate) fn victim(&self, limit: u64) -> Option<(Inode, u64)> {
        let is_free = |(inode, block): &(Inode, u64)| {
            let mut pins = self.pins.iter();
            !pins.any(|pin| pin.0 == *inode && pin.1.contains(block))
        };
        let order = (self.bytes > limit).then_some(&self.order)?;
        order.values().copied().find(is_free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_block_that_nobody_uses_leaves_first() {
        let mut cache = Cache::default();
        (0..4).for_each(|block| cache.claim(7, block, 10, block == 2));
        (0..3).for_each(|block| cache.touch(7, block, false));
        cache.touch(7, 0, true);
        cache.pin(7, 1..2);
        assert_eq!((cache.victim(40), cache.victim(39)), (None, Some((7, 2))));
        cache.remove(7, 2);
        cache.remove(7, 0);
        assert_eq!((cache.victim(0), cache.unread_bytes), (None, 0));
        cache.unpin(7, &(1..2));
        assert_eq!(cache.victim(0), Some((7, 1)));
        cache.reset(7, true);
        assert_eq!((cache.bytes, cache.state(7, 9)), (0, State::Present));
    }
}
