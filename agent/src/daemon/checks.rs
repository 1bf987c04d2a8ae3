//! Checks the settings against this host, for the daemon and for `check-config`.

use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access, geteuid};
use trainyard_runtime::tls::{Identity, Role};

use super::error::{DaemonError, data};
use super::{data_dir, platform};
use crate::config::Config;
use crate::config::job_users::JobUsers;
use crate::os::user::{self, TaskUser};
use crate::os::{network, systemd};
use crate::storage::volumes;

/// Everything that `check-config` finds wrong on this host beyond the settings themselves.
#[must_use]
pub fn mistakes(config: &Config) -> Vec<DaemonError> {
    let mut wrong = Vec::new();
    wrong.extend(platform::check().err().map(DaemonError::Platform));
    wrong.extend(identity(config).err());
    let user = TaskUser::resolve(config.task_user.as_deref());
    let further = TaskUser::resolve_further(&config.task_users);
    let users = user.iter().chain(further.iter().flatten());
    match absolute(&config.data_dir) {
        Ok(data) => {
            wrong.extend(users.filter_map(|user| closed(&data, user)).next());
            wrong.extend(
                data_dir::check(&data, &config.node)
                    .err()
                    .map(DaemonError::Owner),
            );
        }
        Err(error) => wrong.push(error),
    }
    wrong.extend(user.err().map(DaemonError::User));
    wrong.extend(further.err().map(DaemonError::User));
    for (key, program) in config.hooks.programs() {
        let path = Path::new(program);
        if !path.is_file() || access(path, AccessFlags::X_OK).is_err() {
            let program = program.clone();
            wrong.push(DaemonError::Hook { key, program });
        }
    }
    if config.address.is_none() && network::address_towards(&config.schedulers).is_none() {
        wrong.push(DaemonError::NoAddress(config.schedulers.join(", ")));
    }
    wrong
}

/// What this host lacks for some jobs, without keeping the agent from running.
pub async fn warnings() -> Vec<String> {
    let mut warnings = systemd::shortcomings().await;
    // Only root can mount NFS.
    let helper = volumes::missing_nfs_helper().filter(|_| geteuid().is_root());
    warnings.extend(helper.map(str::to_owned));
    warnings
}

/// A warning for each account of `job_users` that this host does not have. Only for `check-config`,
/// because a lookup can hang.
#[must_use]
pub fn missing_accounts(config: &Config) -> Vec<String> {
    let accounts = config.job_users.iter().flat_map(JobUsers::accounts);
    let missing = accounts.filter(|name| matches!(TaskUser::named(name), Ok(None)));
    let warning = |name| {
        format!(
            "job_users: this host has no account `{name}`, so jobs cannot run under it; create the account, or correct the name"
        )
    };
    missing.map(warning).collect()
}

/// The certificate, if it is this node's.
pub(super) fn identity(config: &Config) -> Result<Identity, DaemonError> {
    let identity = Identity::load(&config.tls_dir)?;
    match identity.role() {
        Role::Node(name) if *name == config.node => Ok(identity),
        role => Err(DaemonError::NotThisNode {
            dir: config.tls_dir.clone(),
            role: role.clone(),
            node: config.node.clone(),
        }),
    }
}

/// Checks that the task user can reach the data directory.
pub(super) fn closed(data: &Path, user: &TaskUser) -> Option<DaemonError> {
    let closed = user::closed_to(data, &user.credentials)?;
    Some(DaemonError::Closed {
        user: user.name.clone(),
        closed,
    })
}

/// Resolves the path up to its last `..`, which the paths of jobs must not contain.
pub(super) fn absolute(dir: &Path) -> Result<PathBuf, DaemonError> {
    let path = std::path::absolute(dir).map_err(data(dir))?;
    let Some(start) = path.ancestors().find(|start| start.ends_with("..")) else {
        return Ok(path);
    };
    let mut resolved = start.canonicalize().map_err(data(dir))?;
    resolved.extend(path.components().skip(start.components().count()));
    Ok(resolved)
}
