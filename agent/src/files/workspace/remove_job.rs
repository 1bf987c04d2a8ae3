//! Removes a deleted job's own directory, if it is the one that was created for that job.

use std::os::fd::OwnedFd;
use std::path::Path;

use nix::unistd::{UnlinkatFlags, unlinkat};
use tonic::Code;
use trainyard_proto::v1::storage_response::Kind;
use trainyard_proto::v1::{StorageEnd, StorageRemoveJob};

use super::remove::remove_trees;
use crate::files::channel::{Abort, AgentChannel, Failure};
use crate::isolation::paths::identity::{MARKER, Trust};
use crate::isolation::paths::{AsUser, beneath};
use crate::layout::inputs::INPUTS;
use crate::os::removal::{Purpose, names};

pub(super) fn remove(
    user: &AsUser<'_>,
    (storage, path): (&OwnedFd, &Path),
    order: &StorageRemoveJob,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let failed = |error: std::io::Error| Failure::at(path, &error);
    let Some((above, uuid)) = path.parent().zip(path.file_name()) else {
        return Err(Failure::new(Code::InvalidArgument, "path: is not a job's directory").into());
    };
    let parent = beneath::open_without_links(storage, above).map_err(failed)?;
    let (directory, trust) = user.open_job(&parent, uuid, None).map_err(failed)?;
    if trust != Trust::Own {
        let text = "nothing shows that its directory was created for the job";
        return Err(Failure::new(Code::FailedPrecondition, text).into());
    }
    let mut doomed = Vec::new();
    let list = || names(&directory).map_err(|error| failed(error.into()));
    for name in list()? {
        let is_kept = if ["outputs", INPUTS]
            .iter()
            .any(|kept| name == Path::new(kept))
        {
            order.keep_outputs
        } else {
            order.keep_logs || name == Path::new(MARKER)
        };
        if !is_kept {
            doomed.push(path.join(name));
        }
    }
    let purpose = if order.measure {
        Purpose::Measure
    } else {
        Purpose::RemoveAndMeasure
    };
    let outcome = remove_trees(&directory, &doomed, purpose, channel)?;
    // The marker goes last, because a later removal needs it.
    if !order.measure && list().is_ok_and(|left| left.iter().all(|name| name == Path::new(MARKER)))
    {
        let _ = unlinkat(&directory, MARKER, UnlinkatFlags::NoRemoveDir);
        let _ = unlinkat(&parent, uuid, UnlinkatFlags::RemoveDir);
    }
    channel.send(Kind::End(StorageEnd {
        removed_files: outcome.files,
        removed_bytes: outcome.bytes,
        ..StorageEnd::default()
    }))
}
