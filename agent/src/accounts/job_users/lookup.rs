//! Looks up the accounts of jobs in a helper process, and tells "no such user" from "no answer".
//!
//! Only the job or the request that needs an account waits for its lookup. A name without an answer
//! is *unanswered*: no further caller starts a lookup for it, and [`JobOwners::probe`] asks again
//! until the directory service is back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::{Account, Entry, Inner, JobOwners};
use crate::os::user::TaskUser;
use crate::process::helper::{Failure, Helper, HelperError, Request};

/// Longest wait for one lookup. New jobs also wait this long into an outage before they give up
/// their nodes.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Pause between two lookups of an unanswered name.
const PROBE_PAUSE: Duration = Duration::from_secs(2);
/// An unanswered name is forgotten when no job has needed it for this long.
const WANTED_FOR: Duration = Duration::from_secs(120);
/// For this long, an account of the directory service that has disappeared counts as an outage,
/// unless another one is still found.
const DOUBT: Duration = Duration::from_secs(6 * 3_600);

/// The lookups that are under way or have failed.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    /// Held during the lookup of a name, so that its jobs share one.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    unanswered: watch::Sender<BTreeMap<String, Unanswered>>,
    /// The name that a job has needed last.
    latest: Mutex<Option<String>>,
}

#[derive(Debug, Clone)]
struct Unanswered {
    /// What does not work, and how to check it.
    message: String,
    /// When the first lookup without an answer started.
    since: Instant,
    wanted: Instant,
}

impl JobOwners {
    fn name_of(&self, client: &str) -> Option<(&Inner, String)> {
        let inner = self.0.as_deref()?;
        Some((inner, inner.rule.of(client, &inner.rules)?.0))
    }

    /// Looks up the account of a client, unless it is fresh or unanswered.
    pub(crate) async fn learn(&self, helper: &Helper, client: &str) {
        if let Some((inner, name)) = self.name_of(client) {
            inner.learn(helper, &name).await;
        }
    }

    /// Looks up the account of a job that is about to start, and waits out the first seconds of an
    /// outage.
    pub(crate) async fn learn_for_job(&self, helper: &Helper, client: &str) {
        let Some((inner, name)) = self.name_of(client) else {
            return;
        };
        *inner.lookups.latest.lock() = Some(name.clone());
        inner.learn(helper, &name).await;
        let mut unanswered = inner.lookups.unanswered.subscribe();
        let since = unanswered.borrow().get(&name).map(|name| name.since);
        if let Some(since) = since {
            let answered = unanswered.wait_for(|names| !names.contains_key(&name));
            let _ = tokio::time::timeout_at((since + ANSWER_MAX).into(), answered).await;
        }
    }

    /// Checks the directory service with an account that a job has needed, because a job that
    /// stands still may be waiting for it.
    pub(crate) async fn check_service(&self, helper: &Helper) {
        let Some(inner) = &self.0 else {
            return;
        };
        let latest = inner.lookups.latest.lock().clone();
        if let Some(name) = latest.or_else(|| inner.remote_account("")) {
            inner.learn(helper, &name).await;
        }
    }

    /// Why the account of this client is unanswered, if it is.
    pub(crate) fn outage(&self, client: &str) -> Option<String> {
        let (inner, name) = self.name_of(client)?;
        let unanswered = inner.lookups.unanswered.borrow();
        unanswered.get(&name).map(|name| name.message.clone())
    }

    /// Repeats the lookups of unanswered names, and calls `report` whenever the outage changes.
    /// Never returns if `job_users` is set.
    pub(crate) async fn probe(&self, helper: &Helper, report: impl Fn(Option<String>)) {
        let Some(inner) = &self.0 else {
            return;
        };
        let unanswered = &inner.lookups.unanswered;
        let reporting = async {
            let mut changes = unanswered.subscribe();
            loop {
                let first = changes.borrow_and_update().values().next().cloned();
                report(first.map(|name| name.message));
                let _ = changes.changed().await;
            }
        };
        let probing = async {
            let mut changes = unanswered.subscribe();
            loop {
                let _ = changes.wait_for(|names| !names.is_empty()).await;
                tokio::time::sleep(PROBE_PAUSE).await;
                unanswered.send_modify(|names| {
                    names.retain(|_, name| name.wanted.elapsed() < WANTED_FOR)
                });
                let mut lookups = JoinSet::new();
                for name in unanswered.borrow().keys() {
                    let (inner, helper, name) = (Arc::clone(inner), helper.clone(), name.clone());
                    lookups.spawn(async move { inner.look_up(&helper, &name).await });
                }
                lookups.join_all().await;
            }
        };
        tokio::join!(reporting, probing);
    }
}

impl Inner {
    async fn learn(&self, helper: &Helper, name: &str) {
        let turn = Arc::clone(
            self.lookups
                .turns
                .lock()
                .entry(name.to_owned())
                .or_default(),
        );
        let _turn = turn.lock().await;
        let now = Instant::now();
        let is_unanswered = self
            .lookups
            .unanswered
            .send_if_modified(|names| names.get_mut(name).map(|name| name.wanted = now).is_some());
        let is_fresh = self
            .fresh
            .lock()
            .get(name)
            .is_some_and(|until| *until > now);
        if !is_unanswered && !is_fresh {
            self.look_up(helper, name).await;
        }
    }

    async fn look_up(&self, helper: &Helper, name: &str) {
        let ask = async |name: &str| {
            let name = name.to_owned();
            helper.ask_within(UserRequest { name }, ANSWER_MAX).await
        };
        let started = Instant::now();
        let mut problem = match ask(name).await {
            Ok(found) => {
                self.take(name, found);
                None
            }
            Err(HelperError::Deadline { .. }) => Some("does not respond"),
            Err(HelperError::Failed { .. }) => Some("is unavailable"),
            Err(HelperError::Start(_) | HelperError::Answer(_)) => Some("cannot be asked"),
        };
        if problem.is_none() && self.has_vanished(name) {
            let is_deleted = match self.remote_account(name) {
                Some(other) => matches!(ask(&other).await, Ok(Some(_))),
                None => false,
            };
            problem = (!is_deleted).then_some("no longer finds a known account");
        }
        self.note(name, problem, started);
    }

    /// Whether the directory service had this account until recently.
    fn has_vanished(&self, name: &str) -> bool {
        let known = self.known.lock();
        matches!(known.get(name), Some(Account::Gone(entry, since)) if entry.is_remote && since.elapsed() < DOUBT)
    }

    /// An account of the directory service, other than `except`.
    fn remote_account(&self, except: &str) -> Option<String> {
        let known = self.known.lock();
        let found = known.iter().find(|(name, account)| {
            *name != except && matches!(account, Account::Found(entry) if entry.is_remote)
        });
        found.map(|(name, _)| name.clone())
    }

    /// `problem` completes "the directory service".
    fn note(&self, name: &str, problem: Option<&str>, started: Instant) {
        self.lookups.unanswered.send_modify(|names| {
            let Some(problem) = problem else {
                if names.remove(name).is_some() {
                    info!(user = name, "the directory service answers again");
                }
                return;
            };
            let message = format!(
                "the directory service {problem}, and the jobs that need it are waiting: check it with `getent passwd {name}`"
            );
            let known = names.entry(name.to_owned()).or_insert_with(|| {
                warn!("{message}");
                Unanswered {
                    message: String::new(),
                    since: started,
                    wanted: Instant::now(),
                }
            });
            known.message = message;
        });
    }
}

/// Looks up one account.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UserRequest {
    name: String,
}

impl Request for UserRequest {
    /// `None`: there is no such user.
    type Answer = Option<Entry>;
    const KIND: &'static str = "user";

    fn what(&self) -> String {
        format!("looking up {}", self.name)
    }

    fn perform(self) -> Result<Self::Answer, Failure> {
        let user = TaskUser::named(&self.name).map_err(|error| Failure::new(error.to_string()))?;
        let local = std::fs::read("/etc/passwd").unwrap_or_default();
        let prefix = format!("{}:", self.name);
        let mut lines = local.split(|byte| *byte == b'\n');
        let is_remote = !lines.any(|line| line.starts_with(prefix.as_bytes()));
        Ok(user.map(|user| Entry { user, is_remote }))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;
    use crate::accounts::job_users::tests::{entry, owners};
    use crate::config::job_users::JobUsers;

    /// A helper that responds with the file of the requested name in `dir`, and otherwise knows no
    /// user.
    fn directory(dir: &Path) -> Helper {
        let (program, files) = (dir.join("helper"), dir.display());
        let script = format!(
            "#!/bin/sh\nname=$(sed 's/.*\"name\":\"//; s/\".*//')\ncat {files}/$name 2>/dev/null || echo '{{\"Ok\":null}}'\n"
        );
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        Helper::new(program, ANSWER_MAX)
    }

    fn respond(dir: &Path, name: &str, answer: Result<Entry, Failure>) {
        std::fs::write(dir.join(name), serde_json::to_string(&answer).unwrap()).unwrap();
    }

    fn same() -> JobUsers {
        JobUsers::Word("same".to_owned())
    }

    #[tokio::test]
    async fn no_answer_is_an_outage_until_the_probe_gets_one_and_no_such_user_is_none() {
        let (dir, owners) = owners(same(), &[]);
        let helper = directory(dir.path());
        owners.learn(&helper, "typo").await;
        assert_eq!(owners.outage("typo"), None);
        assert!(
            owners
                .of("typo")
                .unwrap()
                .unwrap_err()
                .contains("has no user")
        );

        respond(dir.path(), "ann", Err(Failure::new("down")));
        owners.learn(&helper, "ann").await;
        assert!(owners.outage("ann").unwrap().contains("is unavailable"));
        respond(dir.path(), "ann", Ok(entry("ann", 2_001)));
        let reports = Mutex::new(Vec::new());
        tokio::select! {
            biased;
            () = owners.probe(&helper, |outage| reports.lock().push(outage.is_some())) => {}
            () = owners.learn_for_job(&helper, "ann") => {}
        }
        assert_eq!(owners.outage("ann"), None);
        assert_eq!(owners.of("ann").unwrap().unwrap().name, "ann");
        assert_eq!(reports.lock().first(), Some(&true));
    }

    #[tokio::test]
    async fn an_account_that_disappears_was_deleted_only_if_another_is_still_found() {
        let (dir, owners) = owners(same(), &[("ann", 2_001), ("bob", 2_002)]);
        let (helper, inner) = (directory(dir.path()), owners.0.as_ref().unwrap());
        inner.look_up(&helper, "ann").await;
        assert!(owners.outage("ann").unwrap().contains("no longer finds"));
        respond(dir.path(), "bob", Ok(entry("bob", 2_002)));
        inner.look_up(&helper, "ann").await;
        assert_eq!(owners.outage("ann"), None);
        assert!(
            owners
                .of("ann")
                .unwrap()
                .unwrap_err()
                .contains("has no user")
        );
    }
}
