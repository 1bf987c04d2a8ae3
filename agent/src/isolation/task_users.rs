//! The task users that the agent's settings name, looked up once at startup.
//!
//! A helper process does the lookup, because a directory service can hang and the C library never unloads its lookup modules.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::os::user::{TaskUser, UserError};
use crate::process::helper::{Failure, Helper, HelperError, Request};

/// Longest that the start waits for a directory service, which may be starting too.
const ANSWER_MAX: Duration = Duration::from_secs(120);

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

/// Looks them up.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TaskUsersRequest {
    pub(crate) task_user: Option<String>,
    pub(crate) task_users: Vec<String>,
}

impl TaskUsersRequest {
    /// The outer error: nobody answered. The inner one: the settings are to blame.
    pub(crate) async fn ask(
        self,
        helper: &Helper,
    ) -> Result<Result<TaskUsers, UserError>, HelperError> {
        helper.ask_within(self, ANSWER_MAX).await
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
