//! Decides whether an agent gets a credential (a *ticket*) for a user or a job, and whether a
//! ticket is still valid.
//!
//! A ticket is not stored, so a sign-in writes to the log only if the user is new or their groups
//! have changed. A ticket carries no role: each request is checked against the state.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptPhase, ExecutionState, GroupKind, HostAccount, Job, JobCredential, Membership,
    Role, User, VouchForJobRequest,
};
use trainyard_shared::names::{UserName, last_segment};
use trainyard_shared::text::{escape, time};
use trainyard_store::v1::{MembershipUpdate, Ticket};

use crate::rules::access::groups::membership;
use crate::state::State;

/// For how long a user's ticket admits new requests.
pub const TICKET_LIFETIME_S: u32 = 300;
/// Lower uids belong to the system.
const FIRST_REGULAR_UID: u32 = 1_000;
/// The uid that NFS and user namespaces give to unmapped users, in its forms.
const UNMAPPED_UIDS: [u32; 4] = [65_534, 65_535, u32::MAX - 1, u32::MAX];
const HOUR_S: i64 = 3_600;
/// Hours after which Unix groups that no host confirms expire.
const MEMBERSHIP_HOURS: i64 = 24;
/// Most Unix groups with a role that count for one user.
pub(crate) const MAX_GROUPS: usize = 200;

/// Why there is no ticket, or why a ticket is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct VouchRefusal {
    /// For programs and the audit trail.
    pub reason: &'static str,
    /// One sentence with the way out.
    pub message: String,
}

/// What a host's report changes.
#[derive(Debug, Clone, PartialEq)]
pub enum Report {
    /// Nothing.
    Known,
    /// Only the time at which the user's groups expire.
    Renewal(MembershipUpdate),
    /// The user is new, or has other groups.
    Change(MembershipUpdate),
}

fn refuse<T>(reason: &'static str, message: String) -> Result<T, VouchRefusal> {
    Err(VouchRefusal { reason, message })
}

/// A full hour, so that one log entry renews the groups of all users.
fn expiry_s(now: &Timestamp) -> i64 {
    (now.seconds / HOUR_S + MEMBERSHIP_HOURS).saturating_mul(HOUR_S)
}

fn expires_s(membership: &Membership) -> i64 {
    membership.expire_time.unwrap_or_default().seconds
}

/// Whether a host should report this user's groups: it did so last, or the host that did has
/// stopped.
fn is_due(user: &User, host: &str, now: &Timestamp) -> bool {
    membership(user, GroupKind::Unix)
        .is_some_and(|it| it.host == host || expires_s(it) < expiry_s(now) - HOUR_S)
}

/// Refuses accounts that do not stand for one person.
fn check_account(host: &str, account: &HostAccount) -> Result<UserName, VouchRefusal> {
    let (uid, name) = (account.uid, escape::bounded(&account.name, 80));
    let system = |what: &str| {
        let text = format!(
            "{name} (uid {uid}) {what} and cannot sign in by uid; use your personal account, an API token or a client certificate"
        );
        refuse("SYSTEM_ACCOUNT", text)
    };
    if account.name.is_empty() {
        let text = format!(
            "{host} has no account with uid {uid}; check its directory service with `getent passwd {uid}`"
        );
        return refuse("UNKNOWN_ACCOUNT", text);
    }
    if uid < FIRST_REGULAR_UID || UNMAPPED_UIDS.contains(&uid) {
        return system("is a system account");
    }
    if account.shared {
        return system("runs the jobs of several users");
    }
    if account.disabled {
        let text = format!(
            "{name} (uid {uid}) has no login shell on {host} and counts as disabled; ask an administrator to enable the account"
        );
        return refuse("ACCOUNT_DISABLED", text);
    }
    UserName::new(&account.name).or_else(|error| {
        let text = format!("this login name cannot be a user name: {error}");
        refuse("UNKNOWN_ACCOUNT", text)
    })
}

impl State {
    /// Decides whether `host` may sign in this account, and what the log must record first.
    /// `administrators`: those of the schedulers' configuration. `links_by_name`: the site trusts
    /// the names that its OpenID provider sends.
    ///
    /// # Errors
    /// The reason, for the user.
    pub fn vouch_for_user(
        &self,
        host: &str,
        account: &HostAccount,
        (administrators, links_by_name): (&[String], bool),
        now: &Timestamp,
    ) -> Result<Report, VouchRefusal> {
        self.check_trusted(host)?;
        let user = check_account(host, account)?;
        let (uid, name) = (account.uid, user.id());
        let known = self.user(user.as_str());
        if known.is_none() && self.access.deleted.contains_key(name) {
            let text = format!(
                "{user} was deleted; an administrator can create the user again with `trainyard user create -n {name}`"
            );
            return refuse("USER_DELETED", text);
        }
        let conflict = |what: String| {
            let text = format!(
                "{user} {what}; if {name} (uid {uid}) on {host} is the same person, an administrator can run \
                 `trainyard user update -n {name} --unix-uid {uid}`"
            );
            refuse("ACCOUNT_CONFLICT", text)
        };
        match known.map_or(0, |user| user.unix_uid) {
            0 if administrators.iter().any(|it| it == name)
                || self.rights(name, true).include(Role::Operator, "") =>
            {
                return conflict("is an operator or administrator without a uid".to_owned());
            }
            0 if (self.certificates.issued).contains_key(&format!("client/{name}")) => {
                return conflict("has a client certificate and no uid".to_owned());
            }
            // Someone else may have chosen this name at the provider.
            0 if !links_by_name && known.is_some_and(|user| user.oidc_identity.is_some()) => {
                return conflict("signs in through the OpenID provider and has no uid".to_owned());
            }
            linked if linked != 0 && linked != uid => return conflict(format!("has uid {linked}")),
            _ => {}
        }
        if known.is_none() && !self.groups_have_role(GroupKind::Unix, &account.groups) {
            if let Some(group) = account.unresolved_groups.first() {
                let group = escape::bounded(group, 80);
                let text = format!(
                    "{name} (uid {uid}) is not a user of this site, {host} cannot look up the group {group}, and none of the account's \
                     other groups has a role; ask an administrator to check the directory service with `getent group {group}`"
                );
                return refuse("UNKNOWN_ACCOUNT", text);
            }
            let text = format!(
                "{name} (uid {uid}) is not a user of this site, and none of the account's groups has a role; an administrator can \
                 grant one with `trainyard group update -n unix:GROUP --grant contributor:WORKSPACE`"
            );
            return refuse("UNKNOWN_ACCOUNT", text);
        }
        Ok(self.account_report(host, &user, account, now))
    }

    fn check_trusted(&self, host: &str) -> Result<(), VouchRefusal> {
        if self.trusted_host(host).is_none() {
            let text = format!(
                "{host} is not trusted to identify its users; use a login node, or ask an administrator to run \
                 `trainyard trusted-host add -n {host}`"
            );
            return refuse("HOST_NOT_TRUSTED", text);
        }
        if !self.access.enforced {
            let text = "sign-in by uid is off while roles are not enforced; an administrator can run `trainyard user enforce`";
            return refuse("ROLES_NOT_ENFORCED", text.to_owned());
        }
        Ok(())
    }

    /// The login names whose groups a trusted host should report.
    pub fn accounts_to_review(&self, host: &str, now: &Timestamp) -> Vec<String> {
        let users = self.access.users.values();
        let due = users.filter(|user| is_due(user, host, now));
        due.map(|it| last_segment(&it.name).to_owned()).collect()
    }

    /// What a periodic report of an account changes. An account that is missing, disabled or
    /// another person's has no groups.
    pub fn review_account(&self, host: &str, account: &HostAccount, now: &Timestamp) -> Report {
        let Ok(name) = UserName::new(&account.name) else {
            return Report::Known;
        };
        let user = self.user(name.as_str());
        let user = user.filter(|user| self.trusted_host(host).is_some() && is_due(user, host, now));
        let Some((user, known)) = user.and_then(|it| Some((it, membership(it, GroupKind::Unix)?)))
        else {
            return Report::Known;
        };
        if account.uid == user.unix_uid && !account.disabled {
            return self.account_report(host, &name, account, now);
        }
        // Hosts may have different local accounts.
        if known.host != host {
            return Report::Known;
        }
        // If a group of several users has disappeared together with the account, the directory
        // service is down.
        let is_lost = |group: &String| *group != account.name && known.groups.contains(group);
        if account.uid == 0 && account.unresolved_groups.iter().any(is_lost) {
            return Report::Known;
        }
        let without_groups = HostAccount {
            uid: user.unix_uid,
            // A directory service that is down looks like a deleted account.
            unresolved_groups: match account.uid {
                0 => known.groups.clone(),
                _ => Vec::new(),
            },
            ..HostAccount::default()
        };
        self.account_report(host, &name, &without_groups, now)
    }

    fn account_report(
        &self,
        host: &str,
        name: &UserName,
        account: &HostAccount,
        now: &Timestamp,
    ) -> Report {
        if account.unconfirmed {
            return Report::Known;
        }
        let mut groups = account.groups.clone();
        groups.retain(|group| self.group_has_role(GroupKind::Unix, group));
        groups.sort();
        groups.dedup();
        groups.truncate(MAX_GROUPS);
        let user = self.user(name.as_str());
        let known = user.and_then(|user| membership(user, GroupKind::Unix));
        let same = known.filter(|known| known.groups == groups);
        if same.is_some_and(|known| groups.is_empty() || expires_s(known) >= expiry_s(now)) {
            return Report::Known;
        }
        let mut earlier = known.iter().flat_map(|known| &known.groups);
        let update = MembershipUpdate {
            user: name.to_string(),
            unix_uid: account.uid,
            keep_jobs: earlier.any(|group| account.unresolved_groups.contains(group)),
            membership: Some(Membership {
                kind: GroupKind::Unix.into(),
                groups,
                expire_time: Some(time::from_seconds(expiry_s(now))),
                host: host.to_owned(),
                grants: Vec::new(),
            }),
        };
        match same {
            Some(_) => Report::Renewal(update),
            None => Report::Change(update),
        }
    }

    /// The ticket of an account that [`State::vouch_for_user`] has accepted, once its report is in
    /// the log.
    ///
    /// # Errors
    /// The host or the user has changed since.
    pub fn user_ticket(
        &self,
        host: &str,
        account: &HostAccount,
        now: &Timestamp,
    ) -> Result<Ticket, VouchRefusal> {
        let ticket = Ticket {
            user: account.name.clone(),
            host: host.to_owned(),
            revision: self.index,
            issue_time: Some(*now),
            unix_uid: account.uid,
            ..Ticket::default()
        };
        self.check_ticket(&ticket, None).map(|()| ticket)
    }

    /// The ticket of an attempt that runs on `host`.
    ///
    /// # Errors
    /// It does not.
    pub fn job_ticket(
        &self,
        host: &str,
        wanted: &VouchForJobRequest,
        now: &Timestamp,
    ) -> Result<Ticket, VouchRefusal> {
        let node = format!("nodes/{host}");
        let running = self.live_attempt(&wanted.job, &wanted.uid, wanted.attempt);
        let here = running.filter(|(job, attempt)| {
            !job.user.is_empty() && attempt.nodes.iter().any(|it| it.node == node)
        });
        let Some((job, _)) = here else {
            let text = format!("this job is not running on {host}, so it has no credential there");
            return refuse("NO_JOB_CREDENTIAL", text);
        };
        let ticket = Ticket {
            user: job.user.clone(),
            host: host.to_owned(),
            revision: self.index,
            issue_time: Some(*now),
            job: wanted.job.clone(),
            job_uid: wanted.uid.clone(),
            attempt: wanted.attempt,
            ..Ticket::default()
        };
        self.check_ticket(&ticket, None).map(|()| ticket)
    }

    fn live_attempt(&self, name: &str, uid: &str, number: u32) -> Option<(&Job, &Attempt)> {
        let job = self.jobs.open(name)?;
        let attempt = job.attempts.last()?;
        // Slurm scripts requeue themselves or submit a successor from their handlers of SIGTERM.
        let is_slurm = job.spec.iter().any(|it| it.slurm_settings.is_some());
        let runs = job.execution_state() == ExecutionState::Running
            || is_slurm && attempt.phase() == AttemptPhase::Stop;
        (runs && job.uid == uid && attempt.number == number).then_some((job, attempt))
    }

    /// Checks a ticket for a new request at `now`. Without a time it checks an open stream, which
    /// outlives the ticket's lifetime.
    ///
    /// # Errors
    /// The reason, for its holder.
    pub fn check_ticket(
        &self,
        ticket: &Ticket,
        now: Option<&Timestamp>,
    ) -> Result<(), VouchRefusal> {
        let Ticket { user, host, .. } = ticket;
        let deleted = || refuse("USER_DELETED", format!("users/{user} was deleted"));
        self.check_active(user)
            .or_else(|lapsed| refuse("USER_SUSPENDED", lapsed.0))?;
        if !ticket.job.is_empty() {
            return match self.live_attempt(&ticket.job, &ticket.job_uid, ticket.attempt) {
                Some((job, _)) if self.is_orphan(job) => deleted(),
                Some((job, _))
                    if job
                        .spec
                        .iter()
                        .any(|spec| spec.credential() == JobCredential::None) =>
                {
                    let text = "this job was submitted with `credential: none`; submit it with another value, or pass an API token as a secret";
                    refuse("NO_JOB_CREDENTIAL", text.to_owned())
                }
                Some(_) => Ok(()),
                None => {
                    let text = format!("this credential ended with its job {}", ticket.job);
                    refuse("NO_JOB_CREDENTIAL", text)
                }
            };
        }
        self.check_trusted(host)?;
        let deletion = self.access.deleted.get(user);
        if deletion.is_some_and(|index| *index > ticket.revision) {
            return deleted();
        }
        let issued_s = ticket.issue_time.unwrap_or_default().seconds;
        let known = self.user(&format!("users/{user}"));
        let is_valid = known.is_some_and(|known| known.unix_uid == ticket.unix_uid)
            && self
                .revoked(&format!("node/{host}"), "", issued_s)
                .is_none()
            && now.is_none_or(|now| now.seconds - issued_s < i64::from(TICKET_LIFETIME_S));
        if !is_valid {
            let text = format!(
                "this credential from {host} has expired and was not renewed; start the command again"
            );
            return refuse("CREDENTIAL_EXPIRED", text);
        }
        Ok(())
    }
}
