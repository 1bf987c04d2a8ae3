//! Job containers. Each attempt has one container per node, in which all of the job's processes on
//! that node run. The steps of a Slurm job can have further containers; see [`steps`].
//!
//! ```text
//! podman, docker, apptainer or enroot ──► first process: does nothing, and so holds the container open
//! agent ──► shim ──► task: enters the file system and shared memory of the container, then becomes the job's user
//! ```
//!
//! With every runtime, a task is therefore the same as on the host: a child of its shim, with its
//! own cgroup, lease, logs and exit record. Software that the job preparation installs is available
//! to the tasks. The network and process IDs are the host's. The job's directories have the same
//! paths inside the container.
//!
//! `versions` chooses the image's version, `prepared` and `unpack` give its files to the user once,
//! and `housekeeping` removes what is no longer used.
//!
//! A task must never gain privileges from the contents of an image: a task that is not root cannot
//! become root in the container.
//!
//! Steps can have further containers (`container::steps`). A background task starts each one, so
//! the runner never waits for a runtime and a failure affects only the step. An unnamed container
//! is removed with its last task. A restarted agent removes those that were still starting. Mounts
//! belong to a step's tasks, so steps with different mounts can share a container.

mod access;
mod apptainer;
mod arguments;
mod cache;
pub(crate) mod cdi;
mod claims;
mod command;
pub mod cuda;
mod daemonless;
mod digest;
mod enroot;
pub(crate) mod extras;
mod housekeeping;
mod image;
mod login;
mod prepared;
mod proxy;
mod pull;
mod records;
mod refusal;
mod registries;
mod runtime;
mod scratch;
mod selection;
mod start;
pub(crate) mod steps;
#[cfg(test)]
mod tests;
mod unpack;
mod versions;
pub(crate) mod working_directory;

pub use extras::Extras;
pub use image::Image;
pub use login::Login;
pub(crate) use refusal::{NO_RUNTIME, refusal};
pub use registries::ImageAccess;
pub use runtime::{AllowedGpus, CacheSpec, ContainerError, ContainerSpec, Runtime, Started};
pub(crate) use start::Starter;
pub(crate) use versions::Unavailable;

/// Argument of a first process that the agent itself keeps.
const ATTENDED: &str = "attended";

/// Entry point of the hidden subcommand that a container's first process is: it waits until it is
/// killed.
pub fn hold() -> std::process::ExitCode {
    if std::env::args().nth(2).as_deref() == Some(ATTENDED) {
        return daemonless::attend();
    }
    loop {
        nix::unistd::pause();
    }
}
