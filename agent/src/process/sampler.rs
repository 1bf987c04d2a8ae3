//! Finds `trainyard-sampler`, which is installed with the agent, and builds its command.

use std::path::PathBuf;
use std::process::Command;

use trainyard_shared::job::samples::{Request, SAMPLER};

use crate::os::user::Credentials;

/// Most processes in a request.
pub(crate) const TARGETS_MAX: usize = 256;

/// The command that performs the request as `user`. `None`: the sampler is not installed.
pub(crate) fn command(user: &Credentials, mut request: Request) -> Option<Command> {
    let is_root = nix::unistd::geteuid().is_root();
    request.user = is_root.then(|| (user.uid, user.gid, user.groups.clone()));
    let mut command = Command::new(path()?);
    command.env_clear().current_dir("/");
    command.arg(serde_json::to_string(&request).unwrap_or_default());
    Some(command)
}

/// Beside the agent, or where its package has it.
fn path() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok()?.with_file_name(SAMPLER);
    let packaged = beside
        .with_file_name("../lib/trainyard-agent")
        .join(SAMPLER);
    [beside, packaged].into_iter().find(|path| path.is_file())
}
