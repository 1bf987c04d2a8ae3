//! The helper process for job directories (hidden subcommand `share`). It accesses them as the
//! job's user, so a hung file server blocks only this process, and no link can make the agent read
//! or write what the job may not.
//!
//! It exchanges lines of JSON on stdin and stdout, is single-threaded and has no async runtime. It
//! exits when its stdin closes, so helpers exit with their agent. It opens paths according to the
//! rule in [`crate::isolation::paths`].

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{FileChunk, ReadFiles};
use trainyard_runtime::copy::CheckedReader;
use trainyard_runtime::rpc::frame;
use trainyard_shared::text::file_name;

use super::events::{self, Events, Search};
use super::follow;
use super::served::Root;
use super::{checkpoints, profile, tails};
use crate::files::channel::AgentChannel;
use crate::files::listing::Page;
use crate::files::tail::Tail;
use crate::isolation::paths::job_dirs::{self, JobDirectory};
use crate::isolation::paths::{AsUser, UserPath};
use crate::os::removal::remove_tree_in;
use crate::os::user::Credentials;
use crate::process::log_gaps::{is_set_aside, read_after_gap, set_log_aside};
use crate::process::program::write_line;

/// Longest request line, in bytes.
const REQUEST_MAX: u64 = 16 << 20;
/// Bytes per read.
const BLOCK: usize = 256 * 1024;
/// Bytes of a file in one frame.
const FRAME_BYTES: usize = 64 * 1024;
/// Bytes by which a log is known again.
const BEGINNING: usize = 256;

/// One request: what to do, and as whom.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The job's user.
    pub credentials: Credentials,
    /// What to do.
    pub operation: Operation,
}

/// What to do.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Check that the user may enter a directory.
    Enter {
        /// The directory.
        path: UserPath,
    },
    /// Check that directories of a job could be created.
    Check {
        /// The directories.
        directories: Vec<JobDirectory>,
    },
    /// Create directories of a job.
    Make {
        /// In order.
        directories: Vec<JobDirectory>,
    },
    /// Remove a directory in the job's own, if it exists.
    Remove {
        /// The directory.
        directory: UserPath,
    },
    /// Create symbolic links. Those that another node or attempt has created stay.
    Link {
        /// Their directory.
        directory: UserPath,
        /// Names and targets.
        links: Vec<(String, UserPath)>,
    },
    /// Append to a file of the share what the agent's own file has beyond it.
    Copy {
        /// On the agent's disk.
        from: PathBuf,
        /// On the share.
        to: UserPath,
        /// Set when the file of the share cannot be ours yet: number of the attempt whose name an
        /// older file gets.
        set_aside: Option<u32>,
    },
    /// Give the logs of earlier attempts the numbers of those attempts.
    SetAside {
        /// The stdouterr directory.
        directory: UserPath,
        /// The attempts and their files, in order of precedence.
        logs: Vec<(u32, Vec<String>)>,
    },
    /// List a directory, not recursively.
    List {
        /// The output directory.
        root: Root,
        /// Below it, encoded by [`file_name::encode`].
        directory: String,
        /// The name after which the page starts.
        after: String,
    },
    /// Read what is new in a job's TensorBoard event files.
    Events(Search),
    /// Find the time of a job's newest checkpoint.
    Checkpoint(checkpoints::Search),
    /// Read the ends of the files that a job changed last.
    Tails {
        /// The job's directories.
        roots: Vec<UserPath>,
    },
    /// Finds when a file last changed.
    Modified {
        /// The file.
        path: UserPath,
    },
    /// Summarise the files of the user's login profile.
    Profile {
        /// The user's home directory.
        home: UserPath,
        /// Further files that the profile reads.
        sourced: Vec<UserPath>,
    },
    /// Continue the search for the last lines of a file.
    FindTail {
        /// The output directory.
        root: Root,
        /// Below it, encoded by [`file_name::encode`].
        path: String,
        /// The search so far.
        tail: Tail,
    },
    /// Respond to `ReadFiles`: after the answer its frames follow on stdout, and the process ends.
    ReadTree {
        /// The output directory.
        root: Root,
        /// Below it, encoded by [`file_name::encode`].
        path: String,
        /// See `ReadFiles`.
        depth: u32,
        /// See `ReadFiles`.
        files: Vec<String>,
    },
    /// Send a file: after the answer its bytes follow on stdout, and the process ends.
    Read {
        /// The output directory.
        root: Root,
        /// Below it, encoded by [`file_name::encode`].
        path: String,
        /// First byte.
        offset: u64,
        /// How far to read.
        mode: ReadMode,
    },
}

/// How a file is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMode {
    /// Its bytes, up to its end.
    Plain,
    /// Its bytes until stdin ends, and then the rest.
    Follow,
    /// Frames of [`FileChunk`], the last of which has the check.
    Verify,
}

/// The answer to a request, one line.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// Done; for `List` the entries.
    Done {
        /// Empty for other operations.
        page: Page,
    },
    /// The response to `Events`.
    Scalars(Events),
    /// The response to `Checkpoint`.
    Checkpoint(checkpoints::Found),
    /// The response to `Modified`.
    Modified(Option<tails::Version>),
    /// The response to `Tails`.
    Tails(Vec<tails::Tail>),
    /// The response to `Profile`.
    Profile(u64),
    /// The response to `FindTail`.
    Tail(Tail),
    /// The file or directory is not there.
    Missing {
        /// For the user.
        message: String,
    },
    /// The operation failed.
    Failed {
        /// For the user; names the path.
        message: String,
    },
}

/// Body of the hidden subcommand.
pub fn main() -> ExitCode {
    match serve(&mut io::stdin().lock(), &mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        // The agent has disconnected.
        Err(_) => ExitCode::FAILURE,
    }
}

fn link(user: &AsUser<'_>, directory: &UserPath, links: &[(String, UserPath)]) -> io::Result<()> {
    let directory = user.open_directory(directory)?;
    for (name, target) in links {
        match nix::unistd::symlinkat(user.path(target), &directory, name.as_str()) {
            Ok(()) | Err(nix::errno::Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn remove(user: &AsUser<'_>, directory: &UserPath) -> io::Result<()> {
    let (job, _) = directory.split().ok_or(io::ErrorKind::InvalidInput)?;
    let parent =
        match (user.open_own_directory(directory)).and_then(|_| user.open_own_directory(&job)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened.map_err(|error| directory.error(error))?,
        };
    remove_tree_in(&parent, user.path(directory)).map(drop)
}

fn serve(input: &mut impl BufRead, output: &mut impl Write) -> io::Result<()> {
    loop {
        let mut line = String::new();
        if input.by_ref().take(REQUEST_MAX).read_line(&mut line)? == 0 {
            return Ok(());
        }
        let request: Request = serde_json::from_str(&line)?;
        let credentials = &request.credentials;
        let nothing = |done: io::Result<()>| answer(done.map(|()| Page::default()));
        let answer = match request.operation {
            Operation::Enter { path } => {
                let entered = AsUser::during(credentials, |user| user.open_directory(&path));
                nothing(entered.map(drop))
            }
            Operation::Check { directories } => nothing(AsUser::during(credentials, |user| {
                job_dirs::check(user, &directories)
            })),
            Operation::Make { directories } => nothing(AsUser::during(credentials, |user| {
                job_dirs::create(user, &directories)
            })),
            Operation::Remove { directory } => {
                nothing(AsUser::during(credentials, |user| remove(user, &directory)))
            }
            Operation::Link { directory, links } => {
                let done = AsUser::during(credentials, |user| link(user, &directory, &links));
                nothing(done.map_err(|error| directory.error(error)))
            }
            Operation::Copy {
                from,
                to,
                set_aside,
            } => {
                // The agent's own file is opened with the agent's rights.
                let from = File::open(&from).map_err(|error| UserPath::from(&from).error(error));
                nothing(from.and_then(|from| {
                    AsUser::during(credentials, |user| copy(user, &from, &to, set_aside))
                        .map_err(|error| to.error(error))
                }))
            }
            Operation::SetAside { directory, logs } => {
                let done = AsUser::during(credentials, |user| set_aside(user, &directory, &logs));
                nothing(done.map_err(|error| directory.error(error)))
            }
            Operation::List {
                root,
                directory,
                after,
            } => {
                let directory = file_name::decode(&directory);
                let listed = root.list(credentials, &directory, &after);
                answer(listed.map_err(|error| root.path.join(&directory).error(error)))
            }
            Operation::Checkpoint(search) => {
                let found =
                    AsUser::during(credentials, |user| Ok(checkpoints::find(user, &search)));
                found.map_or_else(|error| answer(Err(error)), Answer::Checkpoint)
            }
            Operation::Tails { roots } => {
                let read = AsUser::during(credentials, |user| Ok(tails::read(user, &roots)));
                read.map_or_else(|error| answer(Err(error)), Answer::Tails)
            }
            Operation::Modified { path } => {
                let read = AsUser::during(credentials, |user| tails::modified(user, &path));
                read.map_or_else(|error| answer(Err(error)), Answer::Modified)
            }
            Operation::Events(search) => {
                let read = AsUser::during(credentials, |user| Ok(events::read(user, &search)));
                read.map_or_else(|error| answer(Err(error)), Answer::Scalars)
            }
            Operation::Profile { home, sourced } => {
                let examine = |user: &AsUser<'_>| Ok(profile::fingerprint(user, &home, &sourced));
                let examined = AsUser::during(credentials, examine);
                examined.map_or_else(|error| answer(Err(error)), Answer::Profile)
            }
            Operation::FindTail { root, path, tail } => {
                let path = file_name::decode(&path);
                match root.find_tail(credentials, &path, tail) {
                    Ok(found) => Answer::Tail(found),
                    Err(error) => answer(Err(root.path.join(&path).error(error))),
                }
            }
            Operation::ReadTree {
                root,
                path,
                depth,
                files,
            } => {
                let (path, request) = (file_name::decode(&path), ReadFiles { depth, files });
                return send_tree(credentials, &root, &path, &request, output);
            }
            Operation::Read {
                root,
                path,
                offset,
                mode,
            } => {
                let path = file_name::decode(&path);
                return send(credentials, &root, &path, offset, mode, output);
            }
        };
        write_line(output, &answer)?;
    }
}

fn answer(result: io::Result<Page>) -> Answer {
    match result {
        Ok(page) => Answer::Done { page },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Answer::Missing {
            message: error.to_string(),
        },
        Err(error) => Answer::Failed {
            message: error.to_string(),
        },
    }
}

fn send(
    account: &Credentials,
    root: &Root,
    path: &Path,
    offset: u64,
    mode: ReadMode,
    output: &mut impl Write,
) -> io::Result<()> {
    let mut rights = None;
    let opened = root.open(account).and_then(|(directory, reader)| {
        // Nothing after this request needs the agent's rights.
        let user = AsUser::permanently(rights.insert(reader))?;
        let inside = root.resolve(&user, &directory, path)?;
        let follower =
            follow::Follower::open(directory.try_clone()?, &inside, mode == ReadMode::Follow)?;
        Ok((follower, user, directory))
    });
    let opened = opened.map_err(|error| root.path.join(path).error(error));
    let (mut follower, user, directory) = match opened {
        Ok(opened) => opened,
        Err(error) => return write_line(output, &answer(Err(error))),
    };
    write_line(
        output,
        &Answer::Done {
            page: Page::default(),
        },
    )?;
    if mode == ReadMode::Verify
        && let Some(file) = follower.file()?
    {
        return send_verified(file, path, offset, output);
    }
    let mut offset = offset;
    let mut block = vec![0; BLOCK];
    loop {
        let last = follower.writer_ended();
        while let Some(file) = follower.file()? {
            let count = file.read_at(&mut block, offset)?;
            if count == 0 {
                break;
            }
            if mode == ReadMode::Follow && root.access.is_limited() {
                // The file may have been created or closed since the request.
                root.resolve(&user, &directory, path)?;
            }
            output.write_all(&block[..count])?;
            offset += count as u64;
        }
        output.flush()?;
        if last {
            return Ok(());
        }
        follower.wait()?;
    }
}

fn send_tree(
    account: &Credentials,
    root: &Root,
    path: &Path,
    request: &ReadFiles,
    output: &mut impl Write,
) -> io::Result<()> {
    let (directory, reader) = match root.open(account) {
        Ok(opened) => opened,
        Err(error) => return write_line(output, &answer(Err(root.path.error(error)))),
    };
    let user = AsUser::permanently(&reader)?;
    write_line(output, &answer(Ok(Page::default())))?;
    let mut channel = AgentChannel::default();
    let sent = root.send_tree(&user, &directory, path, request, &mut channel);
    // The agent notices a response without an end.
    let _ = channel.conclude(sent);
    Ok(())
}

fn send_verified(file: &File, path: &Path, offset: u64, output: &mut impl Write) -> io::Result<()> {
    let mut send = |data: &[u8], check| {
        let chunk = FileChunk {
            data: data.to_vec().into(),
            check,
            ..FileChunk::default()
        };
        output.write_all(&frame::encode(&chunk))?;
        output.flush()
    };
    let mut reader = CheckedReader::new(file)?;
    let has_offset = reader.skip_to(offset, drop)?;
    let mut block = vec![0; FRAME_BYTES];
    while let count @ 1.. = reader.read(&mut block)? {
        send(&block[..count], None)?;
    }
    let mut check = reader.finish(&path.to_string_lossy(), drop)?;
    check.is_changed |= !has_offset;
    send(&[], Some(check))
}

fn set_aside(user: &AsUser<'_>, path: &UserPath, logs: &[(u32, Vec<String>)]) -> io::Result<()> {
    let directory = user.open_own_directory(path)?;
    for (attempt, files) in logs {
        let names = files.iter().map(OsStr::new);
        for name in names.filter(|name| Path::new(name).file_name() == Some(name)) {
            if !is_set_aside(&directory, name, *attempt) {
                set_log_aside(&directory, name, *attempt)?;
            }
        }
    }
    Ok(())
}

fn copy(user: &AsUser<'_>, from: &File, to: &UserPath, set_aside: Option<u32>) -> io::Result<()> {
    let (directory, name) = to.split().ok_or(io::ErrorKind::InvalidInput)?;
    let directory = user.open_own_directory(&directory)?;
    if let Some(attempt) = set_aside
        && !is_begun(from, &directory, name).unwrap_or(false)
    {
        set_log_aside(&directory, name, attempt)?;
    }
    let target = user.open_log(&directory, name)?;
    let mut offset = target.metadata()?.len();
    let mut block = vec![0; BLOCK.min(64 * 1024)];
    loop {
        let count;
        (offset, count) = read_after_gap(from, &mut block, offset)?;
        if count == 0 {
            return Ok(());
        }
        target.write_all_at(&block[..count], offset)?;
        offset += count as u64;
    }
}

/// Whether the file on the share is this log, copied by an agent that was killed before it recorded
/// that. The first lines, which have a timestamp, are compared. Setting the file aside again would
/// replace the previous attempt's log.
fn is_begun(from: &File, directory: &OwnedFd, name: &OsStr) -> io::Result<bool> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let there = File::from(openat(directory, name, flags, Mode::empty())?);
    if !there.metadata()?.is_file() {
        return Ok(false);
    }
    let (mut own, mut found) = ([0; BEGINNING], [0; BEGINNING]);
    let length = there.read_at(&mut found, 0)?;
    let known = from.read_at(&mut own[..length], 0)?;
    Ok(own[..known] == found[..length])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_partly_copied_log_does_not_replace_the_previous_attempts_log() {
        let temporary = tempfile::tempdir().unwrap();
        let path = |name: &str| temporary.path().join(name);
        let read = |name: &str| fs::read_to_string(path(name)).unwrap();
        fs::write(path("log"), "10:00 attempt 1\n").unwrap();
        for text in ["10:05 attempt 2\n", "10:05 attempt 2\n10:06 resuming\n"] {
            fs::write(path("spool"), text).unwrap();
            let spool = File::open(path("spool")).unwrap();
            let own = Credentials::own();
            let user = AsUser::permanently(&own).unwrap();
            copy(&user, &spool, &path("log").into(), Some(1)).unwrap();
            assert_eq!(read("log"), text);
            assert_eq!(read("log.attempt-1"), "10:00 attempt 1\n");
        }
    }
}
