//! File operations that several storage operations share: checksums, and opening the parent
//! directory of a path.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use ring::digest;
use tonic::Code;

use crate::files::channel::{Abort, AgentChannel, CHUNK_BYTES, Failure};
use crate::isolation::paths::beneath;

/// The SHA-256 state after at most `length` bytes of a file, and the number of bytes read.
pub(super) fn digest_of(
    file: &std::fs::File,
    length: u64,
    path: &Path,
    channel: &mut AgentChannel,
) -> Result<(digest::Context, u64), Abort> {
    use std::os::unix::fs::FileExt;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut block = vec![0; 4 * CHUNK_BYTES];
    let mut offset = 0;
    while offset < length {
        let wanted = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let wanted = wanted.min(block.len());
        let read = file.read_at(&mut block[..wanted], offset);
        match read.map_err(|error| Failure::at(path, &error))? {
            0 => break,
            count => {
                digest.update(&block[..count]);
                offset += count as u64;
            }
        }
        channel.report_progress(offset)?;
    }
    Ok((digest, offset))
}

/// Opens the parent directory of a path, and returns it with the file name. `make`: creates missing
/// directories.
pub(super) fn parent(
    storage: &OwnedFd,
    path: &Path,
    make: bool,
) -> Result<(OwnedFd, PathBuf), Abort> {
    let Some(name) = path.file_name() else {
        let text = "path: refers to the storage root; specify a file or directory in the storage";
        return Err(Failure::new(Code::InvalidArgument, text).into());
    };
    let above = path.parent().unwrap_or(Path::new(""));
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
    let open = |place: &Path| beneath::open(storage, place, flags);
    let found = match open(above) {
        Err(error) if make && error.kind() == io::ErrorKind::NotFound => {
            let mut place = PathBuf::new();
            let mut directory = open(&place).map_err(|error| Failure::at(&place, &error))?;
            for part in above.components() {
                place.push(part);
                let mode = nix::sys::stat::Mode::from_bits_truncate(0o777);
                let made = nix::sys::stat::mkdirat(&directory, part.as_os_str(), mode);
                if let Err(error) = made
                    && error != nix::errno::Errno::EEXIST
                {
                    return Err(Failure::at(&place, &error.into()).into());
                }
                directory = open(&place).map_err(|error| Failure::at(&place, &error))?;
            }
            Ok(directory)
        }
        found => found,
    };
    let found = found.map_err(|error| Failure::at(above, &error))?;
    Ok((found, PathBuf::from(name)))
}
