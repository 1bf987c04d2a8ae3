//! Names that schedulers and agents use when a job's files are listed and read.

use std::path::Path;

/// Directory ID of the job's working directory. To an agent it means the attempt's scratch
/// directory, unless the job has an output directory with this ID.
pub const WORKDIR: &str = "workdir";

/// To an agent: the directory that the job's `workingDirectory` names. It can contain any of the
/// user's files, so schedulers ask for it only on behalf of users who may enter the job. It is not
/// a valid ID in a client's request.
pub const NAMED_WORKDIR: &str = "/workingDirectory";

/// Whether a path in the scratch directory is only for users who may enter the job: the temporary
/// directories, the job's volumes, and the hidden entries of the working directory.
#[must_use]
pub fn is_private(path: &Path) -> bool {
    let is_reserved = ["tmp", "shared", "mounts"]
        .iter()
        .any(|name| path.starts_with(name));
    is_reserved || is_hidden(path)
}

/// Whether a path in a working directory has a hidden part, such as `$HOME`, `.netrc` or
/// `app/.env`.
#[must_use]
pub fn is_hidden(path: &Path) -> bool {
    path.iter()
        .any(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Metadata key of an agent's NOT_FOUND whose message says when and why the agent removed the
/// files.
pub const REMOVED: &str = "trainyard-removed";

/// Before the name of a task's stdout: the file with the order of its output. Each line has the
/// lengths of stdout and stderr at a moment when the task changed from one to the other.
pub const ORDER_PREFIX: &str = "times-";
