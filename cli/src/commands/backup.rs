//! `trainyard backup save`: saves everything that the schedulers know in one file. Must never leave a file that looks whole and is not:
//! it is written beside the target, checked, synced and renamed.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use tonic::Streaming;
use trainyard_proto::v1::backup_service_client::BackupServiceClient;
use trainyard_proto::v1::{Backup, BackupChunk, StreamBackupRequest};
use trainyard_shared::client::join::what_to_keep;
use trainyard_shared::text::time;

use crate::output::console::note;
use crate::context::Context;
use crate::error::Error;
use crate::args::Format;
use crate::output::write;
use crate::output::text;

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Save everything that the schedulers know to a file
    Save(SaveArgs),
}

#[derive(Debug, Args)]
#[command(
    after_help = "To restore it: trainyard-scheduler restore FILE --here --secrets-key secrets.pem"
)]
pub(crate) struct SaveArgs {
    /// File to write; one that is there is replaced once the new one is complete
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Take what the scheduler has, even if none leads: for a group that has lost its majority
    #[arg(long)]
    stale: bool,
}

/// Does what the command says.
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
    let target = Target::beside(&args.file)?;
    let saved = save(chunks, target).await?;
    let at = saved.time.as_ref().map_or_else(String::new, time::format);
    let output = context.output();
    if output.format() == Format::Table {
        note(&what_to_keep(&saved.key_file));
    }
    match output.format() {
        Format::Table => write(&format!(
            "saved {}: revision {} of {at}, {}\n",
            args.file.display(),
            saved.revision,
            text::bytes(saved.total_bytes)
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

async fn save(mut chunks: Streaming<BackupChunk>, mut target: Target) -> Result<Backup, Error> {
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
        None => Err(broken("it ended too early")),
    }
}

fn broken(why: &str) -> Error {
    Error::failure(format!(
        "the backup did not arrive whole ({why}), and nothing was saved: run the command again"
    ))
}

/// The file while it is written. Dropped before its end, it vanishes.
struct Target {
    path: PathBuf,
    partial: PathBuf,
    file: File,
}

impl Target {
    fn beside(path: &Path) -> Result<Self, Error> {
        let name = path
            .file_name()
            .ok_or_else(|| Error::usage(format!("{} names no file", path.display())))?;
        let partial = format!(".{}.{}.partial", name.to_string_lossy(), std::process::id());
        let partial = path.with_file_name(partial);
        // It holds what everybody has submitted.
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&partial)
            .map_err(|error| cannot_write(path, &error))?;
        Ok(Self {
            path: path.to_owned(),
            partial,
            file,
        })
    }

    fn write(&mut self, data: &[u8]) -> Result<(), Error> {
        let written = self.file.write_all(data);
        written.map_err(|error| cannot_write(&self.path, &error))
    }

    fn finish(self) -> Result<(), Error> {
        let folder = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        self.file
            .sync_all()
            .and_then(|()| std::fs::rename(&self.partial, &self.path))
            .and_then(|()| File::open(folder)?.sync_all())
            .map_err(|error| cannot_write(&self.path, &error))
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        // After the rename there is nothing to remove.
        let _ = std::fs::remove_file(&self.partial);
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Error {
    Error::failure(format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_file_leaves_the_old_one_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state.backup");
        std::fs::write(&path, "old").unwrap();
        let mut target = Target::beside(&path).unwrap();
        target.write(b"half").unwrap();
        drop(target);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        let mut target = Target::beside(&path).unwrap();
        target.write(b"new").unwrap();
        target.finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
