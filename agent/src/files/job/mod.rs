//! The client of the helper processes that read and write a job's directories as the job's user.
//!
//! Each request has a deadline. A helper that does not respond is killed and abandoned, never
//! waited for. A helper that has responded is reused for the next request, whichever job that is
//! for.
//!
//! The agent itself must never touch a job's paths. [`helper`] is the other side.

mod checkpoint_kinds;
pub mod checkpoints;
mod event_format;
pub(crate) mod event_search;
pub mod events;
mod follow;
pub mod helper;
mod profile;
mod served;
pub mod tails;
pub mod thinning;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use trainyard_proto::v1::{EarlierLogs, ReadFiles};
use trainyard_shared::text::file_name;

use super::listing::Page;
use super::tail::Tail;
use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::JobDirectory;
use crate::os::user::Credentials;
use crate::process::program::{ChildGuard, HelperProcess, Program, Role};

use helper::{Answer, Operation, Request};
pub use helper::{ReadMode, main};
pub use served::{Access, Root};

/// Most idle helpers that are kept. Starting one costs more than most requests.
const IDLE_MAX: usize = 2;
/// While many jobs start or end at once, this many are kept, for at most this time.
const BURST_MAX: usize = 32;
const BURST_TIME: Duration = Duration::from_secs(3);

/// Why the share could not be used.
#[derive(Debug, thiserror::Error)]
pub enum JobFilesError {
    /// The helper missed its deadline.
    #[error("{what}: no response within {} s; the storage is hung", deadline.as_secs())]
    Deadline {
        /// What was asked, with the path.
        what: String,
        /// How long the agent waited.
        deadline: Duration,
    },
    /// The file or directory does not exist.
    #[error("{0}")]
    Missing(String),
    /// The operation failed.
    #[error("{0}")]
    Failed(String),
    /// The helper itself failed.
    #[error("cannot run the helper process: {0}")]
    Helper(#[from] std::io::Error),
}

/// Starts helpers.
#[derive(Debug, Clone)]
pub struct JobFilesHelper {
    pub(crate) program: Program,
    pub(crate) deadline: Duration,
    /// Helpers that wait for the next request of any job. They keep nothing from the last one.
    idle: Arc<parking_lot::Mutex<Idle>>,
}

#[derive(Debug, Default)]
struct Idle {
    helpers: Vec<HelperProcess>,
    /// Whether a timer will reduce them to [`IDLE_MAX`].
    has_timer: bool,
}

/// Writes to the directories of one attempt, one request at a time.
#[derive(Debug)]
pub struct JobFiles {
    program: JobFilesHelper,
    credentials: Credentials,
    turn: Mutex<()>,
}

/// A file that a helper sends.
#[derive(Debug)]
pub struct FileStream {
    // Kills the helper when dropped.
    _process: ChildGuard,
    input: Option<pipe::Sender>,
    /// The bytes.
    pub output: BufReader<pipe::Receiver>,
}

impl FileStream {
    /// Tells the helper that the file is complete, so that it sends the rest and exits.
    pub fn writer_ended(&mut self) {
        self.input = None;
    }
}

impl JobFiles {
    /// For the user of a job.
    #[must_use]
    pub fn new(program: JobFilesHelper, credentials: Credentials) -> JobFiles {
        JobFiles {
            program,
            credentials,
            turn: Mutex::new(()),
        }
    }

    /// A copy with another deadline for each request.
    #[must_use]
    pub fn within(&self, deadline: Duration) -> JobFiles {
        let program = JobFilesHelper {
            deadline,
            ..self.program.clone()
        };
        JobFiles::new(program, self.credentials.clone())
    }

    /// Checks that the user may enter a directory.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn enter(&self, path: &UserPath) -> Result<(), JobFilesError> {
        let operation = Operation::Enter { path: path.clone() };
        self.call(format!("entering {path}"), operation).await
    }

    /// Checks that directories could be created, and changes nothing.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn check_directories(
        &self,
        directories: Vec<JobDirectory>,
    ) -> Result<(), JobFilesError> {
        let Some(first) = directories.first() else {
            return Ok(());
        };
        let what = format!("checking {}", first.path());
        self.call(what, Operation::Check { directories }).await
    }

    /// Creates directories. If one of them is refused by the check, none is created.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn create_directories(
        &self,
        directories: Vec<JobDirectory>,
    ) -> Result<(), JobFilesError> {
        let Some(first) = directories.first() else {
            return Ok(());
        };
        let what = format!("making {}", first.path());
        self.call(what, Operation::Make { directories }).await
    }

    /// Removes the directory `outputs` of a job, if it exists.
    pub(crate) async fn remove_output(&self, directory: &UserPath) -> Result<(), JobFilesError> {
        let operation = Operation::Remove {
            directory: directory.clone(),
        };
        self.call(format!("removing {directory}"), operation).await
    }

    /// Creates symbolic links, each by its name and its target, in a directory.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn create_links(
        &self,
        directory: UserPath,
        links: Vec<(String, UserPath)>,
    ) -> Result<(), JobFilesError> {
        let what = format!("linking in {directory}");
        self.call(what, Operation::Link { directory, links }).await
    }

    /// Appends to `to` what `from`, on the agent's disk, has beyond it.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn copy(
        &self,
        from: &Path,
        to: &UserPath,
        set_aside: Option<u32>,
    ) -> Result<(), JobFilesError> {
        let what = format!("writing {to}");
        let operation = Operation::Copy {
            from: from.to_owned(),
            to: to.to_owned(),
            set_aside,
        };
        self.call(what, operation).await
    }

    /// Renames the logs of earlier attempts to `NAME.attempt-N`.
    pub(crate) async fn set_logs_aside(
        &self,
        directory: &UserPath,
        logs: &[EarlierLogs],
    ) -> Result<(), JobFilesError> {
        let logs = logs.iter().map(|logs| (logs.attempt, logs.files.clone()));
        let operation = Operation::SetAside {
            directory: directory.clone(),
            logs: logs.collect(),
        };
        let what = format!("renaming the logs in {directory}");
        self.call(what, operation).await
    }

    async fn call(&self, what: String, operation: Operation) -> Result<(), JobFilesError> {
        let _turn = self.turn.lock().await;
        let (conversation, answer) = self.program.ask(&self.credentials, operation, what).await?;
        self.program.keep(conversation);
        done(answer).map(|_| ())
    }
}

impl JobFilesHelper {
    /// `program`: `/proc/self/exe`, which stays the right one while an upgrade replaces the file.
    /// `deadline`: longest that one call may take.
    #[must_use]
    pub fn new(program: impl Into<Program>, deadline: Duration) -> JobFilesHelper {
        JobFilesHelper {
            program: program.into(),
            deadline,
            idle: Arc::default(),
        }
    }

    /// Lists the page of a job's directory that starts after the name `after`.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn list(
        &self,
        credentials: &Credentials,
        root: &Root,
        directory: &Path,
        after: &str,
    ) -> Result<Page, JobFilesError> {
        let operation = Operation::List {
            root: root.clone(),
            directory: file_name::encode(directory),
            after: after.to_owned(),
        };
        let what = format!("listing {}", root.path.join(directory));
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        self.keep(conversation);
        done(answer)
    }

    /// Reads what is new in a job's TensorBoard event files.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn read_events(
        &self,
        credentials: &Credentials,
        search: events::Search,
    ) -> Result<events::Events, JobFilesError> {
        let (operation, what) = (Operation::Events(search), "reading event files".to_owned());
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        self.keep(conversation);
        match answer {
            Answer::Scalars(events) => Ok(events),
            other => done(other).map(|_| events::Events::default()),
        }
    }

    /// Finds when a job last saved a checkpoint.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn find_checkpoint(
        &self,
        credentials: &Credentials,
        search: checkpoints::Search,
    ) -> Result<checkpoints::Found, JobFilesError> {
        let (operation, what) = (Operation::Checkpoint(search), "searching for checkpoints");
        let (conversation, answer) = self.ask(credentials, operation, what.to_owned()).await?;
        self.keep(conversation);
        match answer {
            Answer::Checkpoint(found) => Ok(found),
            other => done(other).map(|_| checkpoints::Found::default()),
        }
    }

    /// Reads the ends of the files that changed last in these directories.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn read_tails(
        &self,
        credentials: &Credentials,
        roots: Vec<UserPath>,
    ) -> Result<Vec<tails::Tail>, JobFilesError> {
        let (operation, what) = (Operation::Tails { roots }, "searching for progress");
        let (conversation, answer) = self.ask(credentials, operation, what.to_owned()).await?;
        self.keep(conversation);
        match answer {
            Answer::Tails(tails) => Ok(tails),
            other => done(other).map(|_| Vec::new()),
        }
    }

    /// The version of a file. `None`: it does not exist.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn modified(
        &self,
        credentials: &Credentials,
        path: UserPath,
    ) -> Result<Option<tails::Version>, JobFilesError> {
        let what = format!("examining {path}");
        let (conversation, answer) = self
            .ask(credentials, Operation::Modified { path }, what)
            .await?;
        self.keep(conversation);
        match answer {
            Answer::Modified(version) => Ok(version),
            other => done(other).map(|_| None),
        }
    }

    /// A number that changes with the login profile of the user with this home directory.
    pub(crate) async fn profile(
        &self,
        credentials: &Credentials,
        home: UserPath,
        sourced: Vec<UserPath>,
    ) -> Result<u64, JobFilesError> {
        let what = format!("examining {home}");
        let operation = Operation::Profile { home, sourced };
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        self.keep(conversation);
        match answer {
            Answer::Profile(fingerprint) => Ok(fingerprint),
            other => done(other).map(|_| 0),
        }
    }

    /// Opens a file of a job for reading.
    ///
    /// # Errors
    /// See [`JobFilesError`].
    pub async fn read(
        &self,
        credentials: &Credentials,
        root: &Root,
        path: &Path,
        offset: u64,
        mode: ReadMode,
    ) -> Result<FileStream, JobFilesError> {
        let operation = Operation::Read {
            root: root.clone(),
            path: file_name::encode(path),
            offset,
            mode,
        };
        let what = format!("reading {}", root.path.join(path));
        self.stream(credentials, operation, what).await
    }

    /// Continues the search for the last lines of a job's file.
    pub(crate) async fn find_tail(
        &self,
        credentials: &Credentials,
        root: &Root,
        path: &Path,
        tail: Tail,
    ) -> Result<Tail, JobFilesError> {
        let operation = Operation::FindTail {
            root: root.clone(),
            path: file_name::encode(path),
            tail,
        };
        let what = format!("reading {}", root.path.join(path));
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        self.keep(conversation);
        match answer {
            Answer::Tail(found) => Ok(found),
            other => done(other).map(|_| tail),
        }
    }

    /// Lists a tree of a job, or reads many of its files. The stream has frames of
    /// `StorageResponse`.
    pub(crate) async fn read_tree(
        &self,
        credentials: &Credentials,
        root: &Root,
        path: &Path,
        request: ReadFiles,
    ) -> Result<FileStream, JobFilesError> {
        let operation = Operation::ReadTree {
            root: root.clone(),
            path: file_name::encode(path),
            depth: request.depth,
            files: request.files,
        };
        let what = format!("reading {}", root.path.join(path));
        self.stream(credentials, operation, what).await
    }

    async fn stream(
        &self,
        credentials: &Credentials,
        operation: Operation,
        what: String,
    ) -> Result<FileStream, JobFilesError> {
        let (conversation, answer) = self.ask(credentials, operation, what).await?;
        done(answer)?;
        Ok(FileStream {
            _process: conversation.process,
            input: Some(conversation.input),
            output: conversation.output,
        })
    }

    /// A failed or cancelled request kills its helper, whose late response would be mistaken for
    /// the next one.
    async fn ask(
        &self,
        credentials: &Credentials,
        operation: Operation,
        what: String,
    ) -> Result<(HelperProcess, Answer), JobFilesError> {
        let request = Request {
            credentials: credentials.clone(),
            operation,
        };
        let mut conversation = self.start()?;
        match tokio::time::timeout(self.deadline, exchange(&mut conversation, &request)).await {
            Ok(answer) => Ok((conversation, answer?)),
            Err(_) => Err(JobFilesError::Deadline {
                what,
                deadline: self.deadline,
            }),
        }
    }

    fn keep(&self, conversation: HelperProcess) {
        let mut idle = self.idle.lock();
        if idle.helpers.len() < BURST_MAX {
            idle.helpers.push(conversation);
        }
        if idle.helpers.len() > IDLE_MAX && !std::mem::replace(&mut idle.has_timer, true) {
            let pool = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(BURST_TIME).await;
                let mut idle = pool.idle.lock();
                idle.helpers.truncate(IDLE_MAX);
                idle.has_timer = false;
            });
        }
    }

    /// An idle helper, or a new one.
    fn start(&self) -> Result<HelperProcess, JobFilesError> {
        while let Some(kept) = self.idle.lock().helpers.pop() {
            if !kept.process.has_ended() {
                return Ok(kept);
            }
        }
        Ok(self.program.start_helper(Role::Share)?)
    }
}

/// Sends one request and reads its response.
async fn exchange(conversation: &mut HelperProcess, request: &Request) -> std::io::Result<Answer> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    conversation.input.write_all(&line).await?;
    let mut answer = String::new();
    if conversation.output.read_line(&mut answer).await? == 0 {
        return Err(std::io::Error::new(
            std::io::ErrorKind::UnexpectedEof,
            "it exited without a response",
        ));
    }
    Ok(serde_json::from_str(&answer)?)
}

fn done(answer: Answer) -> Result<Page, JobFilesError> {
    match answer {
        Answer::Done { page } => Ok(page),
        Answer::Scalars(_)
        | Answer::Checkpoint(_)
        | Answer::Tails(_)
        | Answer::Tail(_)
        | Answer::Profile(_)
        | Answer::Modified(_) => Ok(Page::default()),
        Answer::Missing { message } => Err(JobFilesError::Missing(message)),
        Answer::Failed { message } => Err(JobFilesError::Failed(message)),
    }
}
