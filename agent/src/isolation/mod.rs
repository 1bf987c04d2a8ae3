//! What root does with the paths of users: safe access to [`paths`], and the mounts of a job's
//! [`sandbox`], [`container`], [`mount_paths`] and [`snapshot`]. `docs/dev/agent.md` has a guide
//! for reviewers.
//!
//! This file decides how a node isolates jobs, from its settings and the host's capabilities, and
//! lists what remains shared. Pure.

pub mod container;
pub mod mount_paths;
pub(crate) mod nfs_subdirectory;
pub mod paths;
pub mod sandbox;
pub mod snapshot;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::IsolationGap;

use crate::config::Config;
use crate::config::job_users::JobUsers;
use crate::isolation::paths::job_dirs::Sharing;
use crate::isolation::sandbox::SandboxSupport;

/// How jobs are isolated on this node. The default isolates nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Isolation {
    /// What each attempt has to itself.
    pub private: PrivateDirs,
    /// Whether jobs see no processes of other users.
    pub hides_processes: bool,
    /// Whether the host sees what a task in a sandbox mounts.
    pub shares_mounts: bool,
    /// Who owns the directories of jobs, and their mode.
    pub sharing: Sharing,
}

/// The directories that an attempt has to itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateDirs {
    /// `/dev/shm`.
    pub shm: bool,
    /// `/tmp`.
    pub tmp: bool,
    /// `$HOME`, where that is not the user's own directory on the host.
    #[serde(default)]
    pub home: bool,
    /// The paths at which it sees its own volumes and its cluster's.
    #[serde(default)]
    pub mounts: bool,
    /// Those paths have the job's UUID. Only old data has `mounts` without this, and release 0.2.0
    /// reads it after a downgrade.
    #[serde(default)]
    pub named_mounts: bool,
}

/// What the host can do.
#[derive(Debug, Clone)]
pub(crate) struct HostSupport {
    pub(crate) is_root: bool,
    /// Id of the agent's task user.
    pub(crate) shared_uid: u32,
    /// Or why the agent cannot create mount namespaces.
    pub(crate) sandbox: Result<SandboxSupport, String>,
    /// Whether the file system of the data directory has POSIX access control lists.
    pub(crate) has_acls: bool,
}

/// The isolation of a node, and its gaps.
pub(crate) fn decide(config: &Config, host: &HostSupport) -> (Isolation, Vec<IsolationGap>) {
    if !host.is_root {
        let problem = "the agent is not root, so all jobs share its account, /dev/shm and /tmp";
        let mut isolation = Isolation::default();
        isolation.sharing.mode = config.job_directory_mode.unwrap_or(isolation.sharing.mode);
        return (isolation, vec![gap(problem, "run the agent as root")]);
    }
    let per_user = config.job_users.is_some();
    let abilities = host.sandbox.as_ref().ok();
    let default_mode = if per_user { 0o700 } else { 0o755 };
    let mode = config.job_directory_mode.unwrap_or(default_mode);
    let private = PrivateDirs {
        shm: config.private_shm && abilities.is_some(),
        tmp: config.private_tmp && abilities.is_some(),
        home: config.private_home,
        mounts: abilities.is_some_and(|can| can.has_mount_root),
        named_mounts: abilities.is_some(),
    };
    let has_namespaces = private.shm || private.tmp;
    let shares_mounts = abilities.is_some_and(|can| can.shares_mounts);
    let can_hide = abilities.is_some_and(|can| can.hides_processes);
    let isolation = Isolation {
        private,
        hides_processes: per_user && can_hide && (shares_mounts || has_namespaces),
        shares_mounts,
        sharing: Sharing {
            several_accounts: per_user || !config.task_users.is_empty(),
            mode,
            shared_uid: per_user.then_some(host.shared_uid),
        },
    };
    let mut gaps = Vec::new();
    if !per_user {
        let cause = if config.has_default_accounts {
            ", which the node keeps because it has run with it before"
        } else {
            ""
        };
        gaps.push(gap(
            &format!(
                "jobs of all users share one account{cause}, and can read each other's files and secrets (change all nodes of a cluster \
                 together)"
            ),
            "set this in agent.toml: job_users = \"auto\"",
        ));
    }
    let falls_back = config.job_users.as_ref().is_none_or(JobUsers::falls_back);
    if falls_back && config.account_rules.shared_users.is_none() {
        gaps.push(gap(
            "users without an account on the host share one, and can read each other's files and secrets",
            "set this in agent.toml: shared_account_users = [\"admin\"]",
        ));
    }
    if per_user && mode & 0o007 != 0 {
        gaps.push(gap(
            "every user of the host can read the logs and outputs of jobs",
            "set this in agent.toml: job_directory_mode = \"0700\"",
        ));
    }
    if let (Err(why), true) = (&host.sandbox, config.private_shm || config.private_tmp) {
        gaps.push(gap(
            &format!("jobs share /dev/shm and /tmp, because the agent cannot create mount namespaces ({why})"),
            "give the agent the capability CAP_SYS_ADMIN",
        ));
    }
    if per_user && !isolation.hides_processes {
        gaps.push(gap(
            "jobs can see the processes of other users, including their arguments",
            "use Linux 5.8 or later with shared mounts (mount --make-rshared /), or mount /proc with hidepid=2",
        ));
    }
    if isolation.sharing.several_accounts && !host.has_acls {
        gaps.push(gap(
            "users with the same primary group can write to each other's working directories",
            "put data_dir on a file system with POSIX ACLs",
        ));
    }
    (isolation, gaps)
}

fn gap(problem: &str, fix: &str) -> IsolationGap {
    IsolationGap {
        problem: problem.to_owned(),
        fix: fix.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn decided(lines: &str, change: impl FnOnce(&mut HostSupport)) -> (Isolation, String) {
        let text = format!("node = \"n\"\nschedulers = [\"s:1\"]\n{lines}");
        let config = toml::from_str::<Settings>(&text).unwrap().finish().unwrap();
        let mut host = HostSupport {
            is_root: true,
            shared_uid: 990,
            sandbox: Ok(SandboxSupport {
                shares_mounts: true,
                hides_processes: true,
                has_mount_root: true,
            }),
            has_acls: true,
        };
        change(&mut host);
        let (isolation, gaps) = decide(&config, &host);
        let fixes: Vec<String> = gaps.into_iter().map(|gap| gap.fix).collect();
        (isolation, fixes.join("\n"))
    }

    #[test]
    fn jobs_are_isolated_by_default_and_the_named_lines_close_all_gaps() {
        let (isolation, fixes) = decided("isolate_jobs = false\nprivate_home = false", |_| ());
        let only_mounts = PrivateDirs {
            mounts: true,
            named_mounts: true,
            ..PrivateDirs::default()
        };
        assert_eq!(isolation.private, only_mounts);
        assert_eq!(isolation.sharing, Sharing::default());
        assert_eq!(fixes.lines().count(), 2);
        let lines = |fixes: &str| fixes.replace("set this in agent.toml: ", "");
        let tightened = decided(&lines(&fixes), |_| ());
        assert_eq!(tightened.1, "");
        let (isolation, more) = decided("", |_| ());
        assert_eq!(isolation, tightened.0);
        assert_eq!(lines(&more), "shared_account_users = [\"admin\"]");
        assert_eq!(decided("job_users = \"same\"", |_| ()), tightened);
        assert!(isolation.private.home);
        assert!(tightened.0.private.shm && tightened.0.hides_processes);
        assert_eq!(tightened.0.sharing.mode, 0o700);
    }

    #[test]
    fn missing_host_features_are_reported() {
        let (isolation, fixes) = decided("", |host| host.sandbox = Err("refused".to_owned()));
        assert!(!isolation.private.shm && !isolation.hides_processes);
        assert!(fixes.contains("CAP_SYS_ADMIN") && fixes.contains("hidepid"));
        assert!(decided("", |host| host.has_acls = false).1.contains("ACLs"));
        assert_eq!(
            decided("", |host| host.is_root = false).1,
            "run the agent as root"
        );
        let closed = decided("job_directory_mode = \"0700\"", |host| host.is_root = false);
        assert_eq!(closed.0.sharing.mode, 0o700);
    }
}
