//! The task users that the agent's settings name, looked up once at startup.
//!
//! A helper process does the lookup, because a directory service can hang and the C library never
//! unloads its lookup modules. The answer is stored, so that an agent that restarts during an
//! outage of that service takes over its jobs before their lease expires.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::unistd::Uid;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::os::file::replace_json;
use crate::os::user::{TaskUser, UserError};
use crate::process::helper::{Failure, Helper, HelperError, Request};

/// Longest that the start waits for a directory service, which may be starting too.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// The deadline of the lookup if an earlier result is stored.
const ANSWER_MAX_IF_STORED: Duration = Duration::from_secs(8);

/// Whom tasks may run as.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TaskUsers {
    /// See [`TaskUser::resolve`].
    pub(crate) default: TaskUser,
    /// See [`TaskUser::resolve_further`].
    pub(crate) further: Vec<TaskUser>,
    /// See [`TaskUser::root_or_self`].
    pub(crate) root: TaskUser,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskUsersRequest {
    pub(crate) task_user: Option<String>,
    pub(crate) task_users: Vec<String>,
}

impl TaskUsersRequest {
    /// The outer error means no response; the inner one means wrong settings. `file`: see
    /// [`Self::store`].
    pub(crate) async fn ask(
        &self,
        helper: &Helper,
        file: &Path,
    ) -> Result<Result<TaskUsers, UserError>, HelperError> {
        let Some(stored) = self.stored(file) else {
            return helper.ask_within(self.clone(), ANSWER_MAX).await;
        };
        match helper.ask_within(self.clone(), ANSWER_MAX_IF_STORED).await {
            Err(HelperError::Deadline { .. }) | Ok(Err(UserError::Database(_))) => {
                warn!(
                    "the directory service does not answer; using the task users of the agent's last start"
                );
                Ok(Ok(stored))
            }
            answer => answer,
        }
    }

    /// Stores the answer for the next start.
    pub(crate) fn store(&self, users: &TaskUsers, file: &Path) {
        if let Err(error) = replace_json(file, &(self, users)) {
            warn!(file = %file.display(), %error, "cannot save the task users");
        }
    }

    /// The stored answer, if it is for the same settings and the same user of the agent. The data
    /// directory has not been checked yet, so the file must be the agent's own.
    fn stored(&self, file: &Path) -> Option<TaskUsers> {
        let (own, metadata) = (Uid::effective().as_raw(), file.symlink_metadata().ok()?);
        if !metadata.is_file() || metadata.uid() != own {
            return None;
        }
        let text = std::fs::read(file).ok()?;
        let (request, users): (Self, TaskUsers) = serde_json::from_slice(&text).ok()?;
        (request == *self && users.root.credentials.uid == own).then_some(users)
    }

    fn resolve(&self) -> Result<TaskUsers, UserError> {
        Ok(TaskUsers {
            default: TaskUser::resolve(self.task_user.as_deref())?,
            further: TaskUser::resolve_further(&self.task_users)?,
            root: TaskUser::root_or_self()?,
        })
    }
}

impl Request for TaskUsersRequest {
    type Answer = Result<TaskUsers, UserError>;
    const KIND: &'static str = "task-users";

    fn what(&self) -> String {
        "looking up the users of tasks".to_owned()
    }

    fn perform(self) -> Result<Self::Answer, Failure> {
        Ok(self.resolve())
    }
}
