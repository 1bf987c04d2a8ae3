//! Names that schedulers and agents use when a job's files are listed and read.

/// Directory ID of the job's working directory. To an agent it means the attempt's scratch directory, unless the job has an output
/// directory with this ID.
pub const WORKDIR: &str = "workdir";

/// To an agent: the directory that the job's `workingDirectory` names. It can contain any of the user's files, so schedulers ask for it
/// only on behalf of users who may enter the job. It is not a valid ID in a client's request.
pub const NAMED_WORKDIR: &str = "/workingDirectory";

/// Whether an entry of the scratch directory is for users who may enter the job alone: the temporary directories, the job's volumes, and
/// hidden entries, among which are `$HOME` or the settings and keys that programs keep there.
#[must_use]
pub fn is_private(name: &str) -> bool {
    name.starts_with('.') || matches!(name, "tmp" | "shared" | "mounts")
}

/// Metadata key of an agent's NOT_FOUND whose message says when and why the agent removed the files.
pub const REMOVED: &str = "trainyard-removed";
