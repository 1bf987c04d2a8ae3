//! Lets users who are signed in renew their credentials while the directory service is down, so
//! that the commands that wait for their jobs keep running. The schedulers take no groups from a
//! remembered account.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use trainyard_proto::v1::HostAccount;

use super::cache::Refusal;

/// An account is forgotten when no process has asked for its credential for this long, which is the
/// credential's lifetime.
const UNUSED_MAX: Duration = Duration::from_secs(300);
/// It is also forgotten when no lookup has confirmed it for this long.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(6 * 3_600);

struct Entry {
    account: HostAccount,
    confirmed: Instant,
    used: Instant,
}

/// The accounts that have signed in recently, by uid.
#[derive(Default)]
pub(super) struct RecentAccounts(Mutex<BTreeMap<u32, Entry>>);

impl RecentAccounts {
    /// The groups that the account had at its last lookup.
    pub(super) fn groups(&self, uid: u32) -> Vec<String> {
        let entries = self.0.lock();
        let entry = entries.get(&uid);
        entry.map_or_else(Vec::new, |entry| entry.account.groups.clone())
    }

    /// The account to report for `uid`, given the result of its lookup.
    pub(super) fn resolve(
        &self,
        uid: u32,
        found: Result<HostAccount, Refusal>,
        now: Instant,
    ) -> Result<HostAccount, Refusal> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| {
            now < entry.used + UNUSED_MAX && now < entry.confirmed + UNCONFIRMED_MAX
        });
        if let Some(entry) = entries.get_mut(&uid)
            && found
                .as_ref()
                .ok()
                .is_none_or(|found| is_outage(&entry.account, found))
        {
            entry.used = now;
            return Ok(HostAccount {
                unconfirmed: true,
                ..entry.account.clone()
            });
        }
        let account = found?;
        entries.remove(&uid);
        if !account.name.is_empty() {
            let entry = Entry {
                account: account.clone(),
                confirmed: now,
                used: now,
            };
            entries.insert(uid, entry);
        }
        Ok(account)
    }
}

/// Some directory services answer "no such user" while they are down. Then the account's groups are
/// missing too, whereas deleting an account deletes only the group of the same name.
fn is_outage(known: &HostAccount, found: &HostAccount) -> bool {
    let is_lost = |group: &String| *group != known.name && known.groups.contains(group);
    found.unconfirmed || found.name.is_empty() && found.unresolved_groups.iter().any(is_lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_account_that_is_in_use_outlasts_an_outage() {
        let account = |name: &str, unresolved: &str| HostAccount {
            name: name.to_owned(),
            groups: vec!["ann".to_owned(), "vision".to_owned()],
            unresolved_groups: vec![unresolved.to_owned()],
            ..HostAccount::default()
        };
        let (recent, mut now) = (RecentAccounts::default(), Instant::now());
        let mut after = |seconds, found| {
            now += Duration::from_secs(seconds);
            let account = recent.resolve(2_001, found, now).ok()?;
            Some((account.name, account.unconfirmed))
        };
        let (ann, hangs) = (|| Ok(account("ann", "")), || Err(Refusal::last("hangs")));
        let remembered = Some(("ann".to_owned(), true));
        assert_eq!(after(0, hangs()), None);
        assert_eq!(after(0, ann()), Some(("ann".to_owned(), false)));
        assert_eq!(after(200, Ok(account("", "vision"))), remembered);
        let renewals = (0..200).take_while(|_| after(200, hangs()) == remembered);
        assert_eq!(renewals.count(), 106, "six hours");

        after(0, ann());
        assert_eq!(after(300, hangs()), None, "its credential had expired");
        after(0, ann());
        let deleted = after(1, Ok(account("", "ann")));
        assert_eq!(deleted, Some((String::new(), false)));
        assert_eq!(after(1, hangs()), None);
    }
}
