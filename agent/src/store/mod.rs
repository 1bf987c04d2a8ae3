//! The helper process `trainyard-agent store`, hidden: does one thing with the storage of a workspace, for one client.
//!
//! It opens the storage as the client's user, becomes that user, and reaches only what lies below the storage, whatever links are there. It talks to the
//! agent in the messages of the protocol, by stdin and stdout, single-threaded and without an async runtime: storage that hangs hangs this process
//! alone, and the agent kills it.

mod list;
mod pieces;
mod read;
mod remove;
mod stale;
mod write;

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use ring::digest;
use serde::{Deserialize, Serialize};
use tonic::Code;
use trainyard_proto::v1::{
    StorageFailure, StorageRequest, StorageResponse, StorageStart, StorageWork, storage_request,
    storage_response::Kind, storage_start::Operation,
};

use crate::os::user::Credentials;
use crate::paths::job_dirs::{self, Sharing};
use crate::paths::{AsUser, UserPath, beneath};
use crate::remote::frame;

/// Bytes of a message at most.
const PIECE: usize = 64 * 1024;
/// Between two signs that it goes on.
const SIGN_EVERY: Duration = Duration::from_secs(1);

/// Where `trainyard run --context` keeps its archives, in a directory for each user.
const CONTEXTS: &str = ".trainyard/contexts";

/// Where, and as whom.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The storage, absolute.
    pub(crate) root: UserPath,
    /// The export or mount point that it lies in. Root opens that, since the directories above may be closed to users. The rest comes from
    /// a binding, and must not lead out of it.
    pub(crate) top: Option<PathBuf>,
    /// The client's name.
    pub(crate) client: String,
    /// The client's user.
    pub(crate) user: Credentials,
    /// Who owns the directories of contexts.
    pub(crate) sharing: Sharing,
}

impl Place {
    /// Opens the storage. For an upload of a context it also creates the client's own directory, which may take root's help.
    fn open(&self, start: &StorageStart) -> Result<OwnedFd, Failure> {
        let at_storage = |error: io::Error| Failure::of_user(self.user.uid, Path::new(""), &error);
        let top = self.top.as_deref();
        let top = top
            .map(|top| Ok((beneath::open_root(top)?, top)))
            .transpose()
            .map_err(at_storage)?;
        let storage = AsUser::during(&self.user, |user| {
            let Some((opened, top)) = &top else {
                return user.open_directory(&self.root);
            };
            let below = self.root.strip_prefix(top).unwrap_or_default();
            beneath::open(
                opened,
                user.path(&below),
                OFlag::O_PATH | OFlag::O_DIRECTORY,
            )
        });
        let storage = storage.map_err(at_storage)?;
        let own = Path::new(CONTEXTS).join(&self.client);
        let is_context = Path::new(&start.path).parent() == Some(&own) && beneath::is_below(&own);
        if is_context
            && !self.client.is_empty()
            && matches!(start.operation, Some(Operation::Write(_)))
        {
            let is_top = self.top.as_ref().is_none_or(|top| self.root == *top);
            let create =
                |user: &AsUser<'_>| job_dirs::create_in(user, &storage, is_top, &own, self.sharing);
            AsUser::during(&self.user, create)
                .map_err(|error| Failure::new(Code::FailedPrecondition, error.to_string()))?;
        }
        Ok(storage)
    }
}

/// Why something cannot be done.
#[derive(Debug)]
struct Failure {
    code: Code,
    message: String,
}

impl Failure {
    fn new(code: Code, message: impl Into<String>) -> Failure {
        let message = message.into();
        Failure { code, message }
    }

    /// What the system says of a path, with the way out where there is one.
    fn at(path: &Path, error: &io::Error) -> Failure {
        Failure::of_user(Credentials::own().uid, path, error)
    }

    /// The same for the user with the id `own`.
    fn of_user(own: u32, path: &Path, error: &io::Error) -> Failure {
        let path = match path.as_os_str().is_empty() {
            true => "the storage itself".to_owned(),
            false => path.display().to_string(),
        };
        let (code, message) = match error.kind() {
            io::ErrorKind::NotFound => (Code::NotFound, format!("{path} is not there")),
            io::ErrorKind::PermissionDenied => (
                Code::PermissionDenied,
                format!(
                    "{path}: user {own} of that node, who runs your jobs there, may not do this"
                ),
            ),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (
                Code::FailedPrecondition,
                format!(
                    "{path}: the storage is full; delete something there, and send the file again: it goes on where it stopped"
                ),
            ),
            _ if error.raw_os_error() == Some(libc::EXDEV) => (
                Code::PermissionDenied,
                format!("{path} leads out of the storage"),
            ),
            _ => (Code::FailedPrecondition, format!("{path}: {error}")),
        };
        Failure::new(code, message)
    }
}

/// Entry point of the hidden subcommand; its argument is a [`Place`].
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let place = arguments.next().and_then(|text| text.into_string().ok());
    let place = place.and_then(|text| serde_json::from_str::<Place>(&text).ok());
    let Some(place) = place else {
        return ExitCode::FAILURE;
    };
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let mut talk = Talk::default();
    let done = talk
        .start()
        .and_then(|start| perform(&place, start, &mut talk));
    let said = match done {
        Ok(()) => Ok(()),
        Err(End::Failed(Failure { code, message })) => {
            let code = i32::from(code);
            talk.say(Kind::Failure(StorageFailure { code, message }))
        }
        Err(End::Alone) => Err(End::Alone),
    };
    match said {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn perform(place: &Place, start: StorageStart, talk: &mut Talk) -> Result<(), End> {
    let path = Path::new(&start.path);
    if !beneath::is_below(path) {
        let text = format!("path: {:?} must be relative and without `..`", start.path);
        return Err(Failure::new(Code::InvalidArgument, text).into());
    }
    let path: PathBuf = path
        .components()
        .filter(|part| part.as_os_str() != ".")
        .collect();
    let storage = place.open(&start)?;
    let user = AsUser::permanently(&place.user).map_err(|_| End::Alone)?;
    // Other processes of the user must not get there by way of this one.
    nix::sys::prctl::set_dumpable(false).map_err(|_| End::Alone)?;
    let root = user.path(&place.root);
    match start.operation {
        Some(Operation::List(list)) => list::list(&storage, root, &path, list.recursive, talk),
        Some(Operation::Read(read)) => read::read(&storage, root, &path, read.offset, talk),
        Some(Operation::Write(write)) => write::write(&storage, &path, &write, talk),
        Some(Operation::Delete(delete)) => remove::remove(&storage, &path, delete.recursive, talk),
        Some(Operation::Make(_)) => pieces::make(&storage, &path, talk),
        Some(Operation::Blank(blank)) => pieces::blank(&storage, &path, blank.size, talk),
        Some(Operation::Patch(patch)) => pieces::patch(&storage, &path, &patch, talk),
        Some(Operation::Block(block)) => pieces::block(&storage, &path, &block, talk),
        Some(Operation::Join(join)) => pieces::join(&storage, &path, &join, talk),
        None => Err(Failure::new(Code::InvalidArgument, "operation: is missing").into()),
    }
}

/// Why this process ends early.
#[derive(Debug)]
enum End {
    /// The agent is told.
    Failed(Failure),
    /// Nobody listens any more.
    Alone,
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::Failed(failure)
    }
}

/// The conversation with the agent.
#[derive(Debug, Default)]
struct Talk {
    signed: Option<Instant>,
}

impl Talk {
    fn start(&mut self) -> Result<StorageStart, End> {
        match self.next()? {
            storage_request::Kind::Start(start) => Ok(start),
            storage_request::Kind::Data(_) => Err(End::Alone),
        }
    }

    fn next(&mut self) -> Result<storage_request::Kind, End> {
        let request: io::Result<StorageRequest> = frame::receive_blocking(&mut io::stdin().lock());
        request
            .ok()
            .and_then(|request| request.kind)
            .ok_or(End::Alone)
    }

    /// The next bytes of a file that is written.
    fn data(&mut self) -> Result<Vec<u8>, End> {
        match self.next()? {
            storage_request::Kind::Data(data) => Ok(data),
            storage_request::Kind::Start(_) => Err(End::Alone),
        }
    }

    fn say(&mut self, kind: Kind) -> Result<(), End> {
        let response = StorageResponse { kind: Some(kind) };
        let mut stdout = io::stdout().lock();
        let said = stdout.write_all(&frame::encode(&response));
        said.and_then(|()| stdout.flush()).map_err(|_| End::Alone)
    }

    /// Shows now and then that it goes on.
    fn sign(&mut self, done: u64) -> Result<(), End> {
        let since = self.signed.get_or_insert_with(Instant::now);
        if since.elapsed() < SIGN_EVERY {
            return Ok(());
        }
        self.signed = None;
        self.say(Kind::Work(StorageWork { done }))
    }
}

/// SHA-256 of the first `length` bytes of a file, to go on with; fewer if it ends before. Also how many they were.
fn digest_of(
    file: &std::fs::File,
    length: u64,
    path: &Path,
    talk: &mut Talk,
) -> Result<(digest::Context, u64), End> {
    use std::os::unix::fs::FileExt;
    let mut digest = digest::Context::new(&digest::SHA256);
    let mut block = vec![0; 4 * PIECE];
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
        talk.sign(offset)?;
    }
    Ok((digest, offset))
}

/// The directory of a path, and the name in it. `make`: with the directories on the way.
fn parent(storage: &OwnedFd, path: &Path, make: bool) -> Result<(OwnedFd, PathBuf), End> {
    let Some(name) = path.file_name() else {
        let text = "path: names the storage itself; name a file or directory in it";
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
