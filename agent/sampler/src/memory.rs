//! Reads the memory of another process without stopping it.

use std::io::IoSliceMut;

use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use nix::unistd::Pid;

/// The memory of a process. Each read returns `None` for an address that is not mapped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory(pub(crate) i32);

impl Memory {
    /// `N` bytes at `offset` from `address`.
    pub(crate) fn bytes<const N: usize>(self, address: u64, offset: i64) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        let base = usize::try_from(address.checked_add_signed(offset)?).ok()?;
        let (local, remote) = (IoSliceMut::new(&mut bytes), RemoteIoVec { base, len: N });
        let count = process_vm_readv(Pid::from_raw(self.0), &mut [local], &[remote]).ok()?;
        (count == N).then_some(bytes)
    }

    /// A 64-bit number or address.
    pub(crate) fn word(self, address: u64, offset: i64) -> Option<u64> {
        self.bytes(address, offset).map(u64::from_ne_bytes)
    }

    /// One byte.
    pub(crate) fn byte(self, address: u64, offset: i64) -> Option<u8> {
        self.bytes(address, offset).map(u8::from_ne_bytes)
    }
}
