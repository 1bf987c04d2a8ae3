//! Removes the files of a deleted job's context that are still as they were unpacked. Whatever the
//! job wrote, changed or linked to stays, with the directories above it. No link is followed,
//! and no mount is entered.

use std::collections::BTreeSet;
use std::io::{self, BufReader};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::fstatat;
use nix::unistd::UnlinkatFlags;
use tonic::Code;
use trainyard_proto::v1::StorageEnd;
use trainyard_proto::v1::storage_response::Kind as Response;
use trainyard_shared::job::storage::IMPORT_HOOK;

use super::linked::{self, Links};
use super::remove;
use crate::files::channel::{Abort, AgentChannel, CHUNK_BYTES, Failure};
use crate::files::context::manifest::{self, Kind, MANIFEST, Record, STATE};
use crate::files::context::unchanged::{has_content, unlink};
use crate::isolation::paths::beneath;
use crate::os::removal::open_below;

/// The name of the context in the directory `outputs`.
const CONTEXT: &str = "context";

pub(super) fn remove(
    storage: &OwnedFd,
    outputs: &Path,
    archive: &Path,
    channel: &mut AgentChannel,
) -> Result<(), Abort> {
    let state = outputs.join(STATE);
    let failed = |error: io::Error| Failure::at(&state, &error);
    beneath::open_without_links(storage, &state).map_err(failed)?;
    let mut removal = Removal::new(storage, outputs);
    let mut own = linked::find(storage, outputs, CONTEXT, channel)?;
    if !own.is_empty() {
        let mut packed = Links::new();
        each_record(storage, &state, archive, |record| {
            removal.sort_link(&record, &mut own, &mut packed);
            channel.report_progress(0)
        })?;
        removal.linked = linked::needed(own, packed);
    }
    each_record(storage, &state, archive, |record| {
        removal.take(&record)?;
        channel.report_progress(removal.removed_files)
    })?;
    let removed_files = removal.finish(channel)?;
    remove::remove(storage, &state, true, channel)?;
    channel.send(Response::End(StorageEnd {
        removed_files,
        ..StorageEnd::default()
    }))
}

/// Reads the manifest in the directory `state`, or else the archive.
fn each_record(
    storage: &OwnedFd,
    state: &Path,
    archive: &Path,
    mut take: impl FnMut(Record) -> Result<(), Abort>,
) -> Result<(), Abort> {
    let failed = |error: io::Error| Failure::at(state, &error);
    match beneath::open_file(storage, &state.join(MANIFEST)) {
        Ok(file) => {
            let mut file = BufReader::new(file);
            while let Some(record) = manifest::next_record(&mut file).map_err(failed)? {
                take(record)?;
            }
        }
        // Old data: earlier releases wrote no manifest.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let file = beneath::open_file(storage, archive).map_err(|_| {
                let text = "an older release unpacked it, and its archive is gone";
                Failure::new(Code::FailedPrecondition, text)
            })?;
            let failed = |error: io::Error| Failure::at(archive, &error);
            for entry in tar::Archive::new(BufReader::new(file))
                .entries()
                .map_err(failed)?
            {
                let record = entry.and_then(manifest::record_of).map_err(failed)?;
                record.map_or(Ok(()), &mut take)?;
            }
        }
        Err(error) => return Err(failed(error).into()),
    }
    Ok(())
}

struct Removal<'a> {
    storage: &'a OwnedFd,
    outputs: &'a Path,
    /// The context's own directories, below `outputs`.
    directories: BTreeSet<PathBuf>,
    /// What the job's own links lead to.
    linked: BTreeSet<PathBuf>,
    removed_files: u64,
    block: Vec<u8>,
}

impl<'a> Removal<'a> {
    fn new(storage: &'a OwnedFd, outputs: &'a Path) -> Self {
        Self {
            storage,
            outputs,
            directories: BTreeSet::from([CONTEXT.into()]),
            linked: BTreeSet::new(),
            removed_files: 0,
            block: vec![0; CHUNK_BYTES],
        }
    }

    /// Moves a link that is as it was unpacked from `own` to `packed`.
    fn sort_link(&mut self, record: &Record, own: &mut Links, packed: &mut Links) {
        let below = Path::new(CONTEXT).join(&record.path);
        if own.contains_key(&below)
            && let Some((directory, name)) = self.parent(&below)
            && self.is_unchanged(&directory, name, record).unwrap_or(false)
        {
            packed.extend(own.remove_entry(&below));
        }
    }

    fn take(&mut self, record: &Record) -> Result<(), Failure> {
        if !beneath::is_below(&record.path) {
            return Ok(());
        }
        let mut below = record.path.clone();
        if !below.starts_with(IMPORT_HOOK) {
            below = Path::new(CONTEXT).join(below);
        }
        if below.ancestors().any(|path| self.linked.contains(path)) {
            return Ok(());
        }
        let directories = below
            .ancestors()
            .skip(usize::from(record.kind != Kind::Directory));
        let directories = directories.filter(|path| path.file_name().is_some());
        self.directories.extend(directories.map(Path::to_owned));
        let Some((directory, name)) = self.parent(&below) else {
            return Ok(());
        };
        if self.is_unchanged(&directory, name, record).unwrap_or(false) {
            match unlink(&directory, name, UnlinkatFlags::NoRemoveDir) {
                Ok(()) => self.removed_files += 1,
                // Another node that shares the storage was faster.
                Err(Errno::ENOENT) => {}
                Err(error) => return Err(Failure::at(&self.outputs.join(below), &error.into())),
            }
        }
        Ok(())
    }

    fn parent<'p>(&self, below: &'p Path) -> Option<(OwnedFd, &'p Path)> {
        let outputs = beneath::open_without_links(self.storage, self.outputs).ok()?;
        let directory = open_below(&outputs, below.parent()?).ok()?;
        Some((directory, below.file_name()?.as_ref()))
    }

    fn is_unchanged(
        &mut self,
        directory: &OwnedFd,
        name: &Path,
        record: &Record,
    ) -> io::Result<bool> {
        let status = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let found = (status.st_mode & 0o777, status.st_mtime.cast_unsigned());
        if record.kind == Kind::File && found != (record.mode, record.modified) {
            return Ok(false);
        }
        has_content(directory, name, record, &mut self.block)
    }

    /// Removes the directories that are empty now, and returns the number of removed files.
    fn finish(self, channel: &mut AgentChannel) -> Result<u64, Abort> {
        for below in self.directories.iter().rev() {
            if let Some((directory, name)) = self.parent(below) {
                let _ = unlink(&directory, name, UnlinkatFlags::RemoveDir);
            }
            channel.report_progress(self.removed_files)?;
        }
        Ok(self.removed_files)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::*;

    #[test]
    fn only_what_is_as_it_was_packed_is_removed() {
        let storage = tempfile::tempdir().unwrap();
        let context = storage.path().join("uid/outputs/context");
        for directory in ["src/deep", "empty", "moved"] {
            fs::create_dir_all(context.join(directory)).unwrap();
        }
        for name in [
            "src/best",
            "src/chained",
            "src/deep/same",
            "src/edited",
            "src/disguised",
            "moved/file",
        ] {
            fs::write(context.join(name), "packed").unwrap();
        }
        symlink("src/edited", context.join("link")).unwrap();
        symlink("src/edited", context.join("latest")).unwrap();
        symlink("src/chained", context.join("chain")).unwrap();
        let mut tar = Command::new("tar");
        let archive = tar
            .args(["-c", "."])
            .current_dir(&context)
            .output()
            .unwrap();
        fs::write(context.join("src/edited"), "by the job").unwrap();
        fs::write(context.join("model.pt"), "packed").unwrap();
        let disguised = context.join("src/disguised");
        let time = disguised.metadata().unwrap().modified().unwrap();
        fs::write(&disguised, "edited").unwrap();
        File::open(&disguised).unwrap().set_modified(time).unwrap();
        fs::remove_file(context.join("latest")).unwrap();
        symlink("model.pt", context.join("latest")).unwrap();
        fs::rename(context.join("moved"), context.join("kept")).unwrap();
        symlink("kept", context.join("moved")).unwrap();

        symlink("/mnt/uid/outputs/context/src/best", context.join("../best")).unwrap();
        symlink("../chain", context.join("src/next")).unwrap();

        let root = beneath::open_root(storage.path()).unwrap();
        let outputs = Path::new("uid/outputs");
        let mut removal = Removal::new(&root, outputs);
        let mut archive = tar::Archive::new(&archive.stdout[..]);
        let record = |entry: io::Result<_>| manifest::record_of(entry.unwrap()).unwrap().unwrap();
        let records: Vec<Record> = archive.entries().unwrap().map(record).collect();
        let mut own = linked::find(&root, outputs, CONTEXT, &mut AgentChannel::default()).unwrap();
        let mut packed = Links::new();
        for record in &records {
            removal.sort_link(record, &mut own, &mut packed);
        }
        removal.linked = linked::needed(own, packed);
        for record in &records {
            removal.take(record).unwrap();
        }
        assert_eq!(removal.finish(&mut AgentChannel::default()).unwrap(), 2);
        let mut find = Command::new("find");
        let found = find.args([".", "-printf", "%P\n"]).current_dir(&context);
        let found = String::from_utf8(found.output().unwrap().stdout).unwrap();
        let found: BTreeSet<&str> = found.split_whitespace().collect();
        let kept = "chain kept kept/file latest model.pt moved src src/best src/chained src/disguised src/edited src/next";
        assert_eq!(found, kept.split(' ').collect());
    }
}
