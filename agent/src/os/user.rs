//! Users of the host that tasks run as, and their credentials.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Gid, Uid, User, getgrouplist, setgroups, setresgid, setresuid};
use serde::{Deserialize, Serialize};

use super::sys::{self, UserKey};

/// Longest wait for the storage of a home directory.
const HOME_WAIT: Duration = Duration::from_secs(2);

/// What a process drops to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// Supplementary group ids.
    pub groups: Vec<u32>,
}

impl Credentials {
    /// The credentials of this process.
    #[must_use]
    pub fn own() -> Self {
        let groups = nix::unistd::getgroups().unwrap_or_default();
        Self {
            uid: Uid::effective().as_raw(),
            gid: Gid::effective().as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
        }
    }

    /// Drops to this user permanently, if this process is root. The process must have one thread.
    ///
    /// # Errors
    /// The kernel refuses; the process must then end.
    pub fn assume(&self) -> nix::Result<()> {
        if !Uid::effective().is_root() {
            return Ok(());
        }
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        setgroups(&groups)?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)
    }

    /// Whether a process of this user may do anything on the host.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }
}

/// The user of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUser {
    /// Login name; the number where there is none.
    pub name: String,
    /// Home directory, unless it is known not to exist.
    pub home: Option<PathBuf>,
    /// Whether its shell is `nologin` or `false`.
    #[serde(default)]
    pub is_locked: bool,
    /// Ids.
    pub credentials: Credentials,
}

impl TaskUser {
    /// The user that tasks run as.
    ///
    /// An agent that is not root can only run tasks as itself. One that is root takes `task_user`;
    /// without a name it takes `trainyard` if the host has that user, else `nobody`.
    ///
    /// # Errors
    /// The user does not exist, or the agent may not become it.
    pub fn resolve(task_user: Option<&str>) -> Result<Self, UserError> {
        if !Uid::effective().is_root() {
            let own = Self::root_or_self()?;
            return match task_user {
                Some(name) if name != own.name => Err(UserError::NotRoot {
                    wanted: name.to_owned(),
                    own: own.name,
                }),
                _ => Ok(own),
            };
        }
        match task_user {
            Some(name) => Self::named(name)?.ok_or_else(|| UserError::NoUser(name.to_owned())),
            None => match Self::named("trainyard")? {
                Some(user) => Ok(user),
                None => {
                    Self::named("nobody")?.ok_or_else(|| UserError::NoUser("trainyard".to_owned()))
                }
            },
        }
    }

    /// The users besides the default one that a cluster may choose for its tasks.
    ///
    /// # Errors
    /// One does not exist, the agent may not become it, or it is root: tasks run as root only where
    /// the workspace allows it.
    pub fn resolve_further(task_users: &[String]) -> Result<Vec<Self>, UserError> {
        task_users
            .iter()
            .map(|name| {
                let user = Self::resolve(Some(name)).map_err(|error| match error {
                    UserError::NoUser(name) => UserError::NoFurtherUser(name),
                    UserError::NotRoot { wanted, .. } => UserError::FurtherUserNeedsRoot(wanted),
                    other => other,
                })?;
                if user.credentials.is_root() && Uid::effective().is_root() {
                    return Err(UserError::Root(name.clone()));
                }
                Ok(user)
            })
            .collect()
    }

    /// Root if the agent is root, else the agent's own user: for jobs of workspaces that allow
    /// root.
    ///
    /// # Errors
    /// The user database cannot be read.
    pub fn root_or_self() -> Result<Self, UserError> {
        let uid = Uid::effective();
        let entry = User::from_uid(uid).map_err(database)?;
        Ok(Self {
            name: entry
                .as_ref()
                .map_or_else(|| uid.to_string(), |user| user.name.clone()),
            home: entry.map(|user| user.dir).filter(|home| may_exist(home)),
            is_locked: false,
            credentials: Credentials::own(),
        })
    }

    /// The user of this name, if the host knows one. Asks whatever the host takes its users from,
    /// which may hang.
    pub(crate) fn named(name: &str) -> Result<Option<Self>, UserError> {
        let Some(user) = sys::user(UserKey::Name(name)).map_err(database)? else {
            return Ok(None);
        };
        let c_name =
            std::ffi::CString::new(name).map_err(|_| UserError::NoUser(name.to_owned()))?;
        let groups = getgrouplist(&c_name, user.gid).map_err(database)?;
        Ok(Some(Self {
            is_locked: is_locked(&user),
            name: user.name,
            home: Some(user.dir).filter(|home| may_exist(home)),
            credentials: Credentials {
                uid: user.uid.as_raw(),
                gid: user.gid.as_raw(),
                groups: groups.into_iter().map(Gid::as_raw).collect(),
            },
        }))
    }
}

/// Whether a home directory exists, or is on storage that hangs or fails. Such an outage must not
/// look like one of the user database.
fn may_exist(home: &Path) -> bool {
    let (sender, answer) = std::sync::mpsc::channel();
    let home = home.to_owned();
    // A thread that hangs ends with the helper process.
    let _ = std::thread::Builder::new().spawn(move || sender.send(home.metadata()).is_ok());
    match answer.recv_timeout(HOME_WAIT) {
        Ok(Ok(found)) => found.is_dir(),
        Ok(Err(error)) => !matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
        ),
        Err(_) => true,
    }
}

/// Whether the account's shell is `nologin` or `false`.
pub(crate) fn is_locked(user: &User) -> bool {
    user.shell.ends_with("nologin") || user.shell.ends_with("false")
}

/// The first existing ancestor of `path` that the user may not enter.
#[must_use]
pub fn closed_to(path: &Path, user: &Credentials) -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt;
    if user.is_root() || !Uid::effective().is_root() {
        return None;
    }
    let mut above: Vec<&Path> = path.ancestors().skip(1).collect();
    above.reverse();
    let closed = above.into_iter().find(|directory| {
        let Ok(status) = directory.metadata() else {
            return false;
        };
        let shift = if status.uid() == user.uid {
            6
        } else if status.gid() == user.gid || user.groups.contains(&status.gid()) {
            3
        } else {
            0
        };
        status.mode() >> shift & 1 == 0 && !may_enter(directory, user)
    })?;
    Some(closed.to_owned())
}

/// Asks the kernel, which knows access lists too.
fn may_enter(directory: &Path, user: &Credentials) -> bool {
    use std::os::unix::process::CommandExt;
    let mut command = std::process::Command::new("/bin/sh");
    command
        .args(["-c", "cd -- \"$0\""])
        .arg(directory)
        .current_dir("/")
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null());
    command.uid(user.uid).gid(user.gid);
    command.status().is_ok_and(|status| status.success())
}

/// A user that tasks cannot run as.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum UserError {
    /// The host does not know it.
    #[error(
        "task_user: this host has no user `{0}`; create it (`useradd --system {0}`) or choose another user"
    )]
    NoUser(String),
    /// The agent cannot become it.
    #[error(
        "task_user: the agent runs as `{own}` and cannot start tasks as `{wanted}`; run the agent as root or remove task_user"
    )]
    NotRoot {
        /// As configured.
        wanted: String,
        /// The agent's.
        own: String,
    },
    /// The host does not know one of `task_users`.
    #[error(
        "task_users: this host has no user `{0}`; create it (`useradd --system {0}`) or remove it from the list"
    )]
    NoFurtherUser(String),
    /// The agent cannot become one of `task_users`.
    #[error(
        "task_users: the agent cannot start tasks as `{0}`; run the agent as root or remove the user from the list"
    )]
    FurtherUserNeedsRoot(String),
    /// Root is no user to choose.
    #[error(
        "task_users: `{0}` is root; remove it, because tasks run as root only in workspaces that allow it (allowRoot)"
    )]
    Root(String),
    /// The user database cannot be read.
    #[error("cannot read the user database of this host: {0}")]
    Database(String),
}

fn database(error: nix::Error) -> UserError {
    UserError::Database(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_directory_on_the_way_is_named() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        let way = root.path().join("open/closed/data");
        std::fs::create_dir_all(way.parent().unwrap()).unwrap();
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        mode(root.path(), 0o711);
        mode(way.parent().unwrap(), 0o700);
        let user = Credentials {
            uid: 65_534,
            gid: 65_534,
            groups: Vec::new(),
        };
        let expected = Uid::effective()
            .is_root()
            .then(|| root.path().join("open/closed"));
        assert_eq!(closed_to(&way, &user), expected);
        mode(way.parent().unwrap(), 0o711);
        assert_eq!(closed_to(&way, &user), None);
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unknown_user_is_named() {
        assert!(Uid::effective().is_root(), "needs root");
        let error = TaskUser::resolve(Some("no-such-user-here")).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("useradd --system no-such-user-here"),
            "{error}"
        );
    }
}
