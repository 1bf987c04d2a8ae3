//! Sends a file from the storage, followed by its checksum.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageBegin, StorageEnd};

use super::channel::{Abort, AgentChannel, CHUNK_BYTES, Failure};
use super::common::digest_of;
use crate::isolation::paths::beneath;

pub(super) fn read(
    storage: &OwnedFd,
    root: &Path,
    path: &Path,
    offset: u64,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: std::io::Error| Failure::at(path, &error);
    let place = beneath::inside(storage, &[root], path);
    let file = beneath::open_file(storage, &place).map_err(failed)?;
    let status = file.metadata().map_err(failed)?;
    let (mut digest, sent) = digest_of(&file, offset, path, channel)?;
    if sent < offset {
        let text = format!("{} is now shorter than {offset} bytes", path.display());
        return Err(Failure::new(Code::OutOfRange, text).into());
    }
    channel.send(Kind::Begin(StorageBegin {
        offset,
        size: status.len(),
        executable: status.permissions().mode() & 0o100 != 0,
    }))?;
    let mut offset = offset;
    let mut block = vec![0; CHUNK_BYTES];
    loop {
        match file.read_at(&mut block, offset).map_err(failed)? {
            0 => break,
            count => {
                digest.update(&block[..count]);
                offset += count as u64;
                channel.send(Kind::Data(block[..count].to_vec()))?;
            }
        }
    }
    let sha256 = digest.finish().as_ref().to_vec();
    channel.send(Kind::End(StorageEnd {
        sha256,
        ..StorageEnd::default()
    }))
}
