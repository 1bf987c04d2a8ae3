//! Maps each client to the host account that runs its jobs, if the administrator has set
//! `job_users`.
//!
//! Accounts may come from a directory service, which can hang, so [`lookup`] asks a helper process.
//! The results are cached on disk, so a job's files stay readable after a restart of the agent even
//! if the service is down.

pub(crate) mod lookup;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::config::job_users::{AccountRules, JobUsers};
use crate::os::file::{load_json, replace_json};
use crate::os::user::TaskUser;
use lookup::Lookups;

/// Users below are the system's own. Only the table may name them.
const FIRST_REGULAR_UID: u32 = 1_000;
/// Debian's packages and systemd take accounts from this range, but so do directory services for
/// people.
const RESERVED: RangeInclusive<u32> = 60_000..=65_533;
/// The uids that systems use for `nobody`.
const NOBODY: [u32; 3] = [65_534, 65_535, u32::MAX - 1];
/// A new job repeats an older lookup: groups change, and a job must not start while the directory
/// service is down.
const FRESH: Duration = Duration::from_secs(5);

/// Users by their names, as the host knew them last.
type Known = BTreeMap<String, Account>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    #[serde(flatten)]
    user: TaskUser,
    /// Whether it comes from a directory service, and not from `/etc/passwd`.
    #[serde(default)]
    is_remote: bool,
}

/// The result of looking up a name.
#[derive(Debug, Clone)]
enum Account {
    Found(Entry),
    /// The host has never had this account.
    Absent,
    /// The account disappeared at this time. An outage of the directory service can look the same,
    /// so the user's jobs must not fall back to the shared account.
    Gone(Entry, Instant),
}

/// The account of each client. Cheap to clone. By default all jobs run as the agent's task user.
#[derive(Debug, Clone, Default)]
pub struct JobOwners(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    rule: JobUsers,
    rules: AccountRules,
    file: PathBuf,
    known: Mutex<Known>,
    /// Until when each name need not be looked up again.
    fresh: Mutex<BTreeMap<String, Instant>>,
    lookups: Lookups,
    shared_uid: u32,
}

/// Two are the same if they share what they know.
impl PartialEq for JobOwners {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl Eq for JobOwners {}

impl JobOwners {
    /// Loads the cached accounts from `file`. `shared_uid` is the uid of the agent's task user.
    #[must_use]
    pub fn open(rule: JobUsers, rules: AccountRules, file: PathBuf, shared_uid: u32) -> Self {
        let known: BTreeMap<String, Entry> = load_json(&file).unwrap_or_default();
        let known = known
            .into_iter()
            .map(|(name, user)| (name, Account::Found(user)));
        Self(Some(Arc::new(Inner {
            rule,
            rules,
            file,
            known: Mutex::new(known.collect()),
            fresh: Mutex::default(),
            lookups: Lookups::default(),
            shared_uid,
        })))
    }

    /// The account for a client's jobs. `None`: the shared account.
    #[must_use]
    pub fn of(&self, client: &str) -> Option<Result<TaskUser, String>> {
        let inner = self.0.as_ref()?;
        let shared = || inner.rules.refusal(client, &inner.rule).map(Err);
        let Some((name, written)) = inner.rule.of(client, &inner.rules) else {
            return shared();
        };
        let is_auto = inner.rule.is_auto();
        let known = inner.known.lock().get(&name).cloned();
        match known {
            Some(Account::Found(Entry { user, .. }))
                if !user.credentials.is_root() && (written || inner.is_personal(&user)) =>
            {
                Some(Ok(user))
            }
            Some(Account::Found(_) | Account::Absent) if is_auto => shared(),
            Some(Account::Found(_)) => Some(Err(format!(
                "`{name}` is a system account and cannot run jobs: map this client to another account in the job_users table"
            ))),
            Some(Account::Absent | Account::Gone(..)) => Some(Err(unknown(&name))),
            None => Some(Err(format!(
                "looking up the user `{name}` timed out on this host; check its directory service with `getent passwd {name}`"
            ))),
        }
    }
}

impl Inner {
    /// Whether a client of the same name may use an account that `job_users` does not list.
    fn is_personal(&self, user: &TaskUser) -> bool {
        let uid = user.credentials.uid;
        let is_service = RESERVED.contains(&uid) && user.is_locked;
        uid >= FIRST_REGULAR_UID && uid != self.shared_uid && !NOBODY.contains(&uid) && !is_service
    }

    /// Records the host's answer for a name.
    fn take(&self, name: &str, found: Option<Entry>) {
        let mut known = self.known.lock();
        let before = known.remove(name);
        let is_new = found.as_ref().is_some_and(|entry| {
            !matches!(&before, Some(Account::Found(known) | Account::Gone(known, _)) if known == entry)
        });
        let now = Instant::now();
        let (account, fresh) = match (found, before) {
            (Some(entry), _) => (Account::Found(entry), FRESH),
            (None, Some(Account::Found(entry))) => (Account::Gone(entry, now), Duration::ZERO),
            (None, Some(gone @ Account::Gone(..))) => (gone, Duration::ZERO),
            (None, _) if self.rule.is_auto() => (Account::Absent, FRESH),
            // The account may be created at any time.
            (None, _) => (Account::Absent, Duration::ZERO),
        };
        self.fresh.lock().insert(name.to_owned(), now + fresh);
        known.insert(name.to_owned(), account);
        if !is_new {
            return;
        }
        let kept = known.iter().filter_map(|(name, account)| match account {
            Account::Found(entry) | Account::Gone(entry, _) => Some((name, entry)),
            Account::Absent => None,
        });
        let kept: BTreeMap<&String, &Entry> = kept.collect();
        if let Err(error) = replace_json(&self.file, &kept) {
            warn!(file = %self.file.display(), %error, "cannot save the users of jobs");
        }
    }
}

fn unknown(name: &str) -> String {
    format!(
        "this host has no user `{name}`, which job_users in its agent.toml selects for the job: create that user, or map the client to another user"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::user::Credentials;

    pub(super) fn entry(name: &str, uid: u32) -> Entry {
        let user = TaskUser {
            name: name.to_owned(),
            home: None,
            is_locked: name.starts_with("slurm"),
            credentials: Credentials {
                uid,
                gid: uid,
                groups: Vec::new(),
            },
        };
        Entry {
            user,
            is_remote: true,
        }
    }

    pub(super) fn owners(rule: JobUsers, users: &[(&str, u32)]) -> (tempfile::TempDir, JobOwners) {
        owners_with(rule, AccountRules::default(), users)
    }

    fn owners_with(
        rule: JobUsers,
        rules: AccountRules,
        users: &[(&str, u32)],
    ) -> (tempfile::TempDir, JobOwners) {
        let dir = tempfile::tempdir().unwrap();
        let owners = JobOwners::open(rule, rules, dir.path().join("users"), 61_000);
        let inner = owners.0.as_ref().unwrap();
        for (name, uid) in users {
            inner.take(name, Some(entry(name, *uid)));
        }
        inner.take("nobody-here", None);
        (dir, owners)
    }

    const USERS: [(&str, u32); 8] = [
        ("alice", 1_001),
        ("bob", 62_000),
        ("daemon", 2),
        ("guest", 990),
        ("nobody", 65_534),
        ("root", 0),
        ("slurm", 64_030),
        ("trainyard", 61_000),
    ];
    const SYSTEM: [&str; 5] = ["daemon", "nobody", "root", "slurm", "trainyard"];

    fn name(found: Option<Result<TaskUser, String>>) -> String {
        found.unwrap().map_or_else(|error| error, |user| user.name)
    }

    #[test]
    fn a_client_gets_the_personal_account_of_its_name_and_never_a_system_account() {
        let (_dir, owners) = owners(JobUsers::Word("same".to_owned()), &USERS);
        assert_eq!(name(owners.of("alice")), "alice");
        assert_eq!(name(owners.of("bob")), "bob");
        for system in SYSTEM {
            assert!(name(owners.of(system)).contains("is a system account"));
        }
        assert!(name(owners.of("nobody-here")).contains("has no user `nobody-here`"));
        assert!(owners.of("").is_none(), "an old job has no user");
        assert!(JobOwners::default().of("alice").is_none());
    }

    #[test]
    fn auto_falls_back_to_the_shared_account_only_where_there_never_was_a_personal_one() {
        let (_dir, owners) = owners(JobUsers::auto(), &USERS);
        assert_eq!(name(owners.of("alice")), "alice");
        assert!(SYSTEM.iter().all(|system| owners.of(system).is_none()));
        assert!(owners.of("nobody-here").is_none());
        assert!(name(owners.of("never-asked")).contains("timed out on this host"));
        let inner = owners.0.as_ref().unwrap();
        inner.take("alice", None);
        assert!(name(owners.of("alice")).contains("has no user `alice`"));
    }

    #[test]
    fn only_listed_users_share_an_account_and_only_listed_domains_are_removed() {
        let rules = |user: &str| AccountRules {
            domains: vec!["Example.org".to_owned()],
            shared_users: Some(vec![user.to_owned()]),
        };
        let (_dir, owners) = owners_with(JobUsers::auto(), rules("nobody-here"), &USERS);
        owners.0.as_ref().unwrap().take("alice@other.org", None);
        assert_eq!(name(owners.of("alice@example.org")), "alice");
        assert!(name(owners.of("alice@other.org")).contains("account_domains = [\"other.org\"]"));
        assert!(owners.of("nobody-here").is_none() && owners.of("").is_none());
        for client in ["nobody-here@example.org", "root@example.org", "trainyard"] {
            assert!(
                name(owners.of(client)).contains("create a personal account"),
                "{client}"
            );
        }
        let table = || JobUsers::Table(BTreeMap::new());
        let (_dir, strict) = owners_with(table(), rules("admin"), &USERS);
        assert!(name(strict.of("alice")).contains("add the user to job_users"));
        let (_dir, open) = owners_with(table(), rules("*"), &USERS);
        assert!(open.of("alice").is_none());
        assert!(AccountRules::domain_mistake(&["@example.org".to_owned()]).is_some());
    }

    #[test]
    fn a_table_names_users_and_leaves_the_others_to_the_usual_one() {
        let table = |rows: &[(&str, &str)]| {
            let rows = rows.iter();
            JobUsers::Table(
                rows.map(|(a, b)| ((*a).to_owned(), (*b).to_owned()))
                    .collect(),
            )
        };
        let (_dir, some) = owners(table(&[("bob", "alice")]), &USERS);
        assert_eq!(name(some.of("bob")), "alice");
        assert!(some.of("carol").is_none());
        let (dir, all) = owners(table(&[("*", "guest")]), &USERS);
        assert_eq!(
            name(all.of("carol")),
            "guest",
            "written by the administrator"
        );
        // A restarted agent knows the accounts without a lookup.
        let again = JobOwners::open(
            table(&[("*", "guest")]),
            AccountRules::default(),
            dir.path().join("users"),
            61_000,
        );
        assert_eq!(name(again.of("carol")), "guest");
        assert!(
            table(&[("x", "root")])
                .mistake()
                .unwrap()
                .contains("allowRoot")
        );
        assert!(JobUsers::Word("names".to_owned()).mistake().is_some());
    }
}
