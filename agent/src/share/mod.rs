//! Client of the helper processes that read and write a job's directories. They run as the job's user, and each call has a
//! deadline. A helper that does not answer is killed and abandoned, never waited for. One that has answered serves the next call,
//! whichever job it is for.
//!
//! The agent itself must never touch a path of a job: see [`helper`] for the other side.

mod follow;
pub mod helper;

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use helper::{Answer, Operation, Request};
pub use helper::{Entry, main};

use crate::os::user::Credentials;
use crate::paths::UserPath;
use crate::paths::job_dirs::JobDirectory;
use crate::program::{Attended, Program, Role};

/// Helpers that are kept for later calls. To start one costs more than most calls do.
const IDLE_MAX: usize = 2;

/// Why the share could not be used.
#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    /// It did not answer.
    #[error("{what}: no answer within {} s; the storage hangs", deadline.as_secs())]
    Deadline {
        /// What was asked, with the path.
        what: String,
        /// How long the agent waited.
        deadline: Duration,
    },
    /// It is not there.
    #[error("{0}")]
    Missing(String),
    /// It refused.
    #[error("{0}")]
    Failed(String),
    /// The helper itself failed.
    #[error("cannot run the helper process: {0}")]
    Helper(#[from] std::io::Error),
}

/// A directory of a job.
#[derive(Debug, Clone, Copy)]
pub struct Root<'a> {
    /// Where it lies now.
    pub path: &'a UserPath,
    /// The path by which the job knew it, and which its links may name.
    pub known_as: &'a UserPath,
}

/// Starts helpers.
#[derive(Debug, Clone)]
pub struct ShareProgram {
    pub(crate) program: Program,
    pub(crate) deadline: Duration,
    /// Helpers that have answered and wait for the next call, whoever makes it. They hold nothing of the last one.
    idle: Arc<std::sync::Mutex<Vec<Conversation>>>,
}

/// What one attempt writes to its directories. Calls are answered one after the other.
#[derive(Debug)]
pub struct Share {
    program: ShareProgram,
    credentials: Credentials,
    turn: Mutex<()>,
}

#[derive(Debug)]
struct Conversation {
    // Kills the helper when dropped.
    process: Attended,
    input: pipe::Sender,
    output: BufReader<pipe::Receiver>,
}

/// A file that a helper sends.
#[derive(Debug)]
pub struct Sending {
    // Kills the helper when dropped.
    _process: Attended,
    input: Option<pipe::Sender>,
    /// The bytes.
    pub output: BufReader<pipe::Receiver>,
}

impl Sending {
    /// Tells the helper that the writer has ended: it sends the rest and ends.
    pub fn writer_ended(&mut self) {
        self.input = None;
    }
}

impl Share {
    /// For the user of a job.
    #[must_use]
    pub fn new(program: ShareProgram, credentials: Credentials) -> Share {
        Share {
            program,
            credentials,
            turn: Mutex::new(()),
        }
    }

    /// The same with another deadline for each call.
    #[must_use]
    pub fn within(&self, deadline: Duration) -> Share {
        let program = ShareProgram {
            deadline,
            ..self.program.clone()
        };
        Share::new(program, self.credentials.clone())
    }

    /// Checks that the user may enter a directory.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn enter(&self, path: &UserPath) -> Result<(), ShareError> {
        let operation = Operation::Enter { path: path.clone() };
        self.call(format!("entering {path}"), operation).await
    }

    /// Checks that directories could be created, and changes nothing.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn check_directories(
        &self,
        directories: Vec<JobDirectory>,
    ) -> Result<(), ShareError> {
        let Some(first) = directories.first() else {
            return Ok(());
        };
        let what = format!("checking {}", first.path());
        self.call(what, Operation::Check { directories }).await
    }

    /// Creates directories. If one of them is refused by the check, none is created.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn make_directories(&self, directories: Vec<JobDirectory>) -> Result<(), ShareError> {
        let Some(first) = directories.first() else {
            return Ok(());
        };
        let what = format!("making {}", first.path());
        self.call(what, Operation::Make { directories }).await
    }

    /// Appends to `to` what `from`, on the agent's disk, has beyond it.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn copy(
        &self,
        from: &Path,
        to: &UserPath,
        set_aside: Option<u32>,
    ) -> Result<(), ShareError> {
        let what = format!("writing {to}");
        let operation = Operation::Copy {
            from: from.to_owned(),
            to: to.to_owned(),
            set_aside,
        };
        self.call(what, operation).await
    }

    async fn call(&self, what: String, operation: Operation) -> Result<(), ShareError> {
        let _turn = self.turn.lock().await;
        let (conversation, answer) = self.program.ask(&self.credentials, operation, what).await?;
        self.program.keep(conversation);
        done(answer).map(|_| ())
    }
}

impl ShareProgram {
    /// `program`: `/proc/self/exe`, which stays the right one while an upgrade replaces the file. `deadline`: longest that one call may take.
    #[must_use]
    pub fn new(program: impl Into<Program>, deadline: Duration) -> ShareProgram {
        ShareProgram {
            program: program.into(),
            deadline,
            idle: Arc::default(),
        }
    }

    /// Lists a directory of a job.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn list(
        &self,
        credentials: &Credentials,
        root: Root<'_>,
        directory: &Path,
    ) -> Result<Vec<Entry>, ShareError> {
        let operation = Operation::List {
            root: root.path.to_owned(),
            known_as: root.known_as.to_owned(),
            directory: directory.to_owned(),
        };
        let what = format!("listing {}", root.path.join(directory));
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        self.keep(conversation);
        done(answer)
    }

    /// Opens a file of a job for reading.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn read(
        &self,
        credentials: &Credentials,
        root: Root<'_>,
        path: &Path,
        offset: u64,
        follow: bool,
    ) -> Result<Sending, ShareError> {
        let operation = Operation::Read {
            root: root.path.to_owned(),
            known_as: root.known_as.to_owned(),
            path: path.to_owned(),
            offset,
            follow,
        };
        let what = format!("reading {}", root.path.join(path));
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        done(answer)?;
        Ok(Sending {
            _process: conversation.process,
            input: Some(conversation.input),
            output: conversation.output,
        })
    }

    /// A call that fails or is cancelled midway takes its helper with it: the answer would be taken for that of the next call.
    async fn ask(
        &self,
        credentials: &Credentials,
        operation: Operation,
        what: String,
    ) -> Result<(Conversation, Answer), ShareError> {
        let request = Request {
            credentials: credentials.clone(),
            operation,
        };
        let mut conversation = self.start()?;
        match tokio::time::timeout(self.deadline, conversation.exchange(&request)).await {
            Ok(answer) => Ok((conversation, answer?)),
            Err(_) => Err(ShareError::Deadline {
                what,
                deadline: self.deadline,
            }),
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Conversation>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep(&self, conversation: Conversation) {
        let mut idle = self.idle();
        if idle.len() < IDLE_MAX {
            idle.push(conversation);
        }
    }

    /// An idle helper, or a new one.
    fn start(&self) -> Result<Conversation, ShareError> {
        while let Some(kept) = self.idle().pop() {
            if !kept.process.has_ended() {
                return Ok(kept);
            }
        }
        let started = self.program.start_helper(Role::Share)?;
        Ok(Conversation {
            process: started.process,
            input: started.input,
            output: BufReader::with_capacity(64 * 1024, started.output),
        })
    }
}

impl Conversation {
    async fn exchange(&mut self, request: &Request) -> std::io::Result<Answer> {
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        self.input.write_all(&line).await?;
        let mut answer = String::new();
        if self.output.read_line(&mut answer).await? == 0 {
            return Err(std::io::Error::new(
                std::io::ErrorKind::UnexpectedEof,
                "it ended without an answer",
            ));
        }
        Ok(serde_json::from_str(&answer)?)
    }
}

/// Renames the log that attempt number `attempt` left to `NAME.attempt-N`, if there is one.
pub(crate) fn set_log_aside(
    directory: &OwnedFd,
    name: &OsStr,
    attempt: u32,
) -> std::io::Result<()> {
    let mut kept = name.to_owned();
    kept.push(format!(".attempt-{attempt}"));
    match nix::fcntl::renameat(directory, name, directory, kept.as_os_str()) {
        Ok(()) | Err(nix::Error::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn done(answer: Answer) -> Result<Vec<Entry>, ShareError> {
    match answer {
        Answer::Done { entries } => Ok(entries),
        Answer::Missing { message } => Err(ShareError::Missing(message)),
        Answer::Failed { message } => Err(ShareError::Failed(message)),
    }
}
