//! Waits for the uploads that no program waits for, such as those of logs, of a killed process or
//! of a mapped file, and keeps the files that cannot be uploaded. Never touches the mount.

use std::os::unix::fs::lchown;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::sleep;
use trainyard_bucket::record::CONFIRMATION;
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::remote_storage;
use trainyard_shared::text::{escape, plural};

use super::daemon::Daemon;
use super::{Fault, bucket, check, run};
use crate::os::user::Credentials;

const POLL: Duration = Duration::from_millis(50);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// How long the node tries to abort the uploads of a daemon that it has given up.
const ABORT_MAX: Duration = Duration::from_secs(24 * 3600);
const ABORT_PAUSE_MAX: Duration = Duration::from_secs(600);

/// Which files of a mount must be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    All,
    /// The closed files and the logs, because other jobs have files open.
    Finished,
}

/// Returns when the daemon has confirmed that the store has the files, or why it never will.
/// `patience` is the longest outage.
pub(crate) async fn finish(
    daemon: &Daemon,
    files: Files,
    patience: impl Fn() -> Duration,
) -> Result<(), String> {
    let store = daemon.url().and_then(|url| remote_storage::bucket(&url));
    if store.is_none_or(|store| store.options.read_only) {
        return Ok(());
    }
    tokio::select! {
        result = until_stored(daemon, files) => result,
        why = until_given_up(daemon, patience) => Err(why),
    }
}

async fn until_stored(daemon: &Daemon, files: Files) -> Result<(), String> {
    loop {
        let is_confirmed = is_confirmed(daemon).await.unwrap_or(false);
        let unsent = daemon
            .files()
            .unsent()
            .map_err(|error| format!("cannot read the cache: {error}"))?;
        if let Some(failure) = daemon.files().failure() {
            return Err(failure);
        }
        if let Some(error) = daemon.files().store_error() {
            return if unsent.is_empty() {
                Ok(())
            } else {
                Err(error)
            };
        }
        // It has outlived every task that can have succeeded, so its record is complete.
        if daemon.has_lost_lease() && unsent.is_empty() {
            return Ok(());
        }
        // What a program has written to a mapping is not in the record before the daemon has it.
        if daemon.pid().is_none() {
            return Err(if daemon.was_given_up() {
                "the job was stopped while it waited for the store".to_owned()
            } else {
                "the mount's daemon has exited".to_owned()
            });
        }
        if is_confirmed && (files == Files::Finished || unsent.is_empty()) {
            return Ok(());
        }
        sleep(POLL).await;
    }
}

async fn is_confirmed(daemon: &Daemon) -> io::Result<bool> {
    let Some(answer) = daemon.files().ask_for_confirmation()? else {
        return Ok(true);
    };
    answer.set_nonblocking(true)?;
    Ok(UnixStream::from_std(answer)?.read_u8().await? == CONFIRMATION)
}

async fn until_given_up(daemon: &Daemon, patience: impl Fn() -> Duration) -> String {
    let mut responded = Instant::now();
    loop {
        sleep(PROBE_INTERVAL).await;
        if responds(daemon).await {
            responded = Instant::now();
        } else if responded.elapsed() > patience() {
            let seconds = responded.elapsed().as_secs();
            return format!("the store has not responded for {seconds} s");
        }
    }
}

/// Returns whether the store has responded within `patience`.
pub(crate) async fn outlast_outage(daemon: &Daemon, patience: impl Fn() -> Duration) -> bool {
    let started = Instant::now();
    while !responds(daemon).await {
        if started.elapsed() > patience() {
            return false;
        }
        sleep(PROBE_INTERVAL).await;
    }
    true
}

pub(crate) async fn responds(daemon: &Daemon) -> bool {
    let daemon = daemon.clone();
    let checked = tokio::task::spawn_blocking(move || check(&daemon)).await;
    !matches!(checked, Ok(Err(Fault::Outage(_))))
}

/// Kills the daemon, and aborts its unfinished uploads as soon as the store responds.
pub(crate) fn abandon(daemon: &Daemon) {
    let aborter = aborter(daemon);
    daemon.kill();
    if let Some(aborter) = aborter {
        spawn::spawn(aborter);
    }
}

/// Only a running daemon has the keys. Otherwise the next mount aborts the uploads.
fn aborter(daemon: &Daemon) -> Option<impl Future<Output = ()> + use<>> {
    let (url, environment) = daemon.url().zip(daemon.environment())?;
    let records = bucket::uploads_directory(daemon, &remote_storage::bucket(&url)?);
    Some(async move {
        let started = Instant::now();
        let has_records = || fs::read_dir(&records).is_ok_and(|mut it| it.next().is_some());
        while has_records() && started.elapsed() < ABORT_MAX {
            sleep((started.elapsed() / 4).clamp(PROBE_INTERVAL, ABORT_PAUSE_MAX)).await;
            let mut command = bucket::abort_command(&url, &records);
            command.envs(&environment);
            let ran = tokio::task::spawn_blocking(move || run(&mut command, ABORT_PAUSE_MAX)).await;
            if matches!(ran, Ok(Ok((Some(status), _))) if status != i32::from(bucket::UNREACHABLE_STATUS))
            {
                return;
            }
        }
    })
}

/// Names the unsent files, if there are any.
pub(crate) fn describe(daemon: &Daemon) -> Option<String> {
    let files = daemon.files().unsent().ok()?;
    let name = escape::bounded(&files.first()?.key.file_name()?.to_string_lossy(), 100);
    let count = plural::count(files.len() as u64, "file");
    Some(format!("{count} (including {name})"))
}

/// Moves the unsent files into a new directory `to` of `user`. The tree is built out of the user's
/// reach, and appears with one rename.
pub(crate) fn rescue(daemon: &Daemon, to: &Path, user: &Credentials) -> io::Result<()> {
    let tree = daemon.directory.join("rescued");
    for file in daemon.files().unsent()? {
        let path = tree.join(file.key);
        fs::create_dir_all(path.parent().unwrap_or(&tree))?;
        fs::rename(file.copy, &path)?;
        for part in path.ancestors().take_while(|part| part.starts_with(&tree)) {
            lchown(part, Some(user.uid), Some(user.gid))?;
        }
    }
    fs::rename(tree, to)
}
