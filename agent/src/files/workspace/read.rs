//! Sends a file from the storage, followed by its checksum and what happened to the file meanwhile.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageBegin, StorageEnd};
use trainyard_runtime::copy::{CheckedReader, Flaw};

use crate::files::channel::{Abort, AgentChannel, CHUNK_BYTES, Failure};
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
    let mut reader = CheckedReader::new(&file).map_err(failed)?;
    let status = reader.status().clone();
    // The next message notices a lost connection.
    let skipped = reader.skip_to(offset, |done| drop(channel.report_progress(done)));
    if !skipped.map_err(failed)? {
        let text = format!("{} is now shorter than {offset} bytes", path.display());
        return Err(Failure::new(Code::OutOfRange, text).into());
    }
    channel.send(Kind::Begin(StorageBegin {
        offset,
        size: status.len(),
        executable: status.permissions().mode() & 0o100 != 0,
        skipped: Vec::new(),
    }))?;
    let mut block = vec![0; CHUNK_BYTES];
    while let count @ 1.. = reader.read(&mut block).map_err(failed)? {
        channel.send(Kind::Data(block[..count].to_vec().into()))?;
    }
    let name = path.to_string_lossy();
    let check = reader
        .finish(&name, |done| drop(channel.report_progress(done)))
        .map_err(failed)?;
    // An error, so that no client can overlook it.
    if check.is_changed {
        let text = format!("{name} {}; download it again", Flaw::Changed);
        return Err(Failure::new(Code::DataLoss, text).into());
    }
    channel.send(Kind::End(StorageEnd {
        sha256: check.sha256.clone(),
        check: Some(check),
        ..StorageEnd::default()
    }))
}
