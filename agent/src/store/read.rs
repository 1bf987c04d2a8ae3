//! Sends a file of a storage, with its checksum at the end.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use tonic::Code;
use trainyard_proto::v1::{StorageBegin, StorageEnd, storage_response::Kind};

use super::{End, Failure, PIECE, Talk, digest_of};
use crate::paths::beneath;

pub(super) fn read(
    storage: &OwnedFd,
    root: &Path,
    path: &Path,
    offset: u64,
    talk: &mut Talk,
) -> Result<(), End> {
    let failed = |error: std::io::Error| Failure::at(path, &error);
    let place = beneath::inside(storage, &[root], path);
    let file = beneath::open_file(storage, &place).map_err(failed)?;
    let status = file.metadata().map_err(failed)?;
    let (mut digest, sent) = digest_of(&file, offset, path, talk)?;
    if sent < offset {
        let text = format!("{} is shorter than {offset} bytes by now", path.display());
        return Err(Failure::new(Code::OutOfRange, text).into());
    }
    talk.say(Kind::Begin(StorageBegin {
        offset,
        size: status.len(),
        executable: status.permissions().mode() & 0o100 != 0,
    }))?;
    let mut offset = offset;
    let mut block = vec![0; PIECE];
    loop {
        match file.read_at(&mut block, offset).map_err(failed)? {
            0 => break,
            count => {
                digest.update(&block[..count]);
                offset += count as u64;
                talk.say(Kind::Data(block[..count].to_vec()))?;
            }
        }
    }
    let sha256 = digest.finish().as_ref().to_vec();
    talk.say(Kind::End(StorageEnd { sha256 }))
}
