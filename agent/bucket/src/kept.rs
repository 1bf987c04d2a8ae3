//! Which local copies the store has too, so that they could be deleted. Touches no file.

use std::collections::BTreeMap;

/// The inodes of those copies.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// The key in `order`, and the size.
    sizes: BTreeMap<u64, (u64, u64)>,
    /// From the oldest.
    order: BTreeMap<u64, u64>,
    counter: u64,
    bytes: u64,
}

impl Kept {
    pub(crate) fn add(&mut self, inode: u64, bytes: u64) {
        self.remove(inode);
        (self.counter, self.bytes) = (self.counter + 1, self.bytes + bytes);
        self.sizes.insert(inode, (self.counter, bytes));
        self.order.insert(self.counter, inode);
    }

    pub(crate) fn remove(&mut self, inode: u64) {
        if let Some((number, bytes)) = self.sizes.remove(&inode) {
            self.order.remove(&number);
            self.bytes -= bytes;
        }
    }

    /// Takes the oldest away, until the rest have at most `limit` bytes.
    pub(crate) fn surplus(&mut self, limit: u64) -> Vec<u64> {
        let mut taken = Vec::new();
        while let Some(inode) = self
            .order
            .values()
            .next()
            .copied()
            .filter(|_| self.bytes > limit)
        {
            self.remove(inode);
            taken.push(inode);
        }
        taken
    }
}
