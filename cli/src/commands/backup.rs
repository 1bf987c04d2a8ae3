//! `trainyard backup save`: saves the schedulers' state to one file. It must never leave an
//! incomplete file that looks complete, so the backup is written next to the target, verified,
//! synced and then renamed.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use tonic::Streaming;
use trainyard_grpc::backup_service_client::BackupServiceClient;
use trainyard_proto::v1::{Backup, BackupChunk, StreamBackupRequest};
use trainyard_runtime::client::join::what_to_keep;
use trainyard_shared::text::time;

use crate::args::Format;
use crate::context::Context;
use crate::error::{Error, cannot};
use crate::output::console::note;
use crate::output::text;
use crate::output::write;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Save the complete state of the schedulers to a file
    Save(SaveArgs),
}

#[derive(Debug, Args)]
#[command(
    after_help = "To restore a backup: trainyard-scheduler restore FILE --here --secrets-key secrets.pem"
)]
pub(crate) struct SaveArgs {
    /// File to write. An existing file is replaced only after the new one is complete
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Save one scheduler's local state even if there is no leader. Use this when the schedulers
    /// have lost their majority
    #[arg(long)]
    stale: bool,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let Command::Save(args) = command;
    let request = StreamBackupRequest { stale: args.stale };
    let chunks = context
        .api()?
        .client()
        .unary(|channel| async move {
            BackupServiceClient::new(channel)
                .stream_backup(request)
                .await
        })
        .await?;
    let target = PartialFile::beside(&args.file)?;
    let saved = save(chunks, target).await?;
    let at = saved.time.as_ref().map_or_else(String::new, time::format);
    let output = context.output();
    if output.format() == Format::Table {
        note(&what_to_keep(&saved.key_file));
    }
    match output.format() {
        Format::Table => write(&format!(
            "saved {}: revision {} of {taken}, {}\n",
            args.file.display(),
            saved.revision,
            text::bytes(saved.total_bytes),
            taken = text::time(saved.time.as_ref())
        ))?,
        Format::Name => write(&format!("{}\n", args.file.display()))?,
        Format::Json | Format::Yaml => output.value(&json!({
            "file": args.file,
            "clusterId": saved.cluster_id,
            "revision": saved.revision.to_string(),
            "time": at,
            "release": saved.release,
            "keyFile": saved.key_file,
            "totalBytes": saved.total_bytes.to_string(),
        }))?,
    }
    Ok(0)
}

async fn save(
    mut chunks: Streaming<BackupChunk>,
    mut target: PartialFile,
) -> Result<Backup, Error> {
    let mut backup = None;
    let mut crc = crc32fast::Hasher::new();
    let mut length = 0;
    while let Some(chunk) = chunks.message().await? {
        crc.update(&chunk.data);
        if crc.clone().finalize() != chunk.crc32 {
            return Err(broken("a checksum does not match"));
        }
        length += chunk.data.len() as u64;
        backup = backup.or(chunk.backup);
        target.write(&chunk.data)?;
    }
    match backup.filter(|backup: &Backup| backup.total_bytes == length) {
        Some(backup) => target.finish().map(|()| backup),
        None => Err(broken("the stream ended early")),
    }
}

fn broken(why: &str) -> Error {
    Error::failure(format!(
        "the backup was not received intact ({why}), so nothing was saved; run the command again"
    ))
}

/// A temporary file that is deleted unless it is completed.
struct PartialFile {
    path: PathBuf,
    partial: PathBuf,
    file: File,
}

impl PartialFile {
    fn beside(path: &Path) -> Result<Self, Error> {
        let name = path
            .file_name()
            .ok_or_else(|| Error::usage(format!("{} is not a file name", path.display())))?;
        let partial = format!(".{}.{}.partial", name.to_string_lossy(), std::process::id());
        let partial = path.with_file_name(partial);
        // The backup contains all users' jobs, so keep it private.
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&partial)
            .map_err(cannot("write", path))?;
        Ok(Self {
            path: path.to_owned(),
            partial,
            file,
        })
    }

    fn write(&mut self, data: &[u8]) -> Result<(), Error> {
        let written = self.file.write_all(data);
        written.map_err(cannot("write", &self.path))
    }

    fn finish(self) -> Result<(), Error> {
        let dir = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        self.file
            .sync_all()
            .and_then(|()| std::fs::rename(&self.partial, &self.path))
            .and_then(|()| File::open(dir)?.sync_all())
            .map_err(cannot("write", &self.path))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After the rename there is nothing to remove.
        let _ = std::fs::remove_file(&self.partial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_file_leaves_the_old_one_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.backup");
        std::fs::write(&path, "old").unwrap();
        let mut target = PartialFile::beside(&path).unwrap();
        target.write(b"half").unwrap();
        drop(target);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        let mut target = PartialFile::beside(&path).unwrap();
        target.write(b"new").unwrap();
        target.finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
