//! The settings `job_users`, `account_domains` and `shared_account_users`. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// The word for the user whose name the client has.
const SAME: &str = "same";

/// The client's personal account if the host has one, else the shared account.
const AUTO: &str = "auto";

/// All clients that the table does not name.
const OTHERS: &str = "*";

/// The setting `job_users`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum JobUsers {
    /// `same`: the user whose name the client has. `auto`: the same where the host has such an
    /// account.
    Word(String),
    /// By client; `*` is for all others.
    Table(BTreeMap<String, String>),
}

impl JobUsers {
    /// `auto`.
    #[must_use]
    pub fn auto() -> Self {
        JobUsers::Word(AUTO.to_owned())
    }

    pub(crate) fn is_auto(&self) -> bool {
        matches!(self, JobUsers::Word(word) if word == AUTO)
    }

    /// What is wrong with the setting, if anything is.
    #[must_use]
    pub fn mistake(&self) -> Option<String> {
        match self {
            JobUsers::Word(word) if word == SAME || word == AUTO => None,
            JobUsers::Word(word) => Some(format!(
                "{word:?} is not \"{AUTO}\", \"{SAME}\" or a table such as {{ alice = \"a.smith\", \"*\" = \"guest\" }}"
            )),
            JobUsers::Table(table) => {
                let root = table.iter().find(|(_, user)| *user == "root");
                root.map(|(client, _)| {
                    format!(
                        "{client} would run as root, which only workspaces with allowRoot permit"
                    )
                })
            }
        }
    }

    /// The accounts that the table names.
    pub(crate) fn accounts(&self) -> BTreeSet<&str> {
        match self {
            JobUsers::Word(_) => BTreeSet::new(),
            JobUsers::Table(table) => table.values().map(String::as_str).collect(),
        }
    }

    /// Whether it selects no account for some users.
    pub(crate) fn falls_back(&self) -> bool {
        self.is_auto() || matches!(self, JobUsers::Table(table) if !table.contains_key(OTHERS))
    }

    /// The account for a client's jobs, and whether the table names it; `None`: the shared account.
    pub(crate) fn of(&self, client: &str, rules: &AccountRules) -> Option<(String, bool)> {
        match self {
            _ if client.is_empty() => None,
            JobUsers::Word(_) => Some((rules.account_name(client).to_owned(), false)),
            JobUsers::Table(table) => {
                let user = table.get(client).or_else(|| table.get(OTHERS))?;
                Some((user.clone(), true))
            }
        }
    }
}

/// The settings that modify `job_users`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccountRules {
    /// The setting `account_domains`: the user `NAME@DOMAIN` has the account `NAME`.
    pub domains: Vec<String>,
    /// The setting `shared_account_users`: who may use the shared account for lack of their own.
    /// `None`: everyone, by default.
    pub shared_users: Option<Vec<String>>,
}

impl AccountRules {
    /// What is wrong with `account_domains`, if anything is.
    #[must_use]
    pub fn domain_mistake(domains: &[String]) -> Option<String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        let wrong = domains
            .iter()
            .find(|domain| domain.is_empty() || !domain.chars().all(is_allowed))?;
        Some(format!(
            "{wrong:?} is not a domain; write the part after the @, such as \"example.org\""
        ))
    }

    fn account_name<'a>(&self, client: &'a str) -> &'a str {
        let is_listed = |domain: &str| {
            self.domains
                .iter()
                .any(|own| own.eq_ignore_ascii_case(domain))
        };
        match client.split_once('@') {
            Some((name, domain)) if !name.is_empty() && is_listed(domain) => name,
            _ => client,
        }
    }

    /// Why a client without an account cannot use the shared one. `None`: it can.
    pub(crate) fn refusal(&self, client: &str, rule: &JobUsers) -> Option<String> {
        let allowed = self.shared_users.as_ref()?;
        if client.is_empty() || allowed.iter().any(|user| user == client || user == OTHERS) {
            return None;
        }
        let name = self.account_name(client);
        let remedy = match (rule, name.split_once('@')) {
            (JobUsers::Table(_), _) => "add the user to job_users in its agent.toml".to_owned(),
            (_, Some((name, domain))) => {
                format!(
                    "set account_domains = [\"{domain}\"] in its agent.toml to use the account `{name}`"
                )
            }
            (_, None) => format!("create a personal account `{name}` there"),
        };
        Some(format!(
            "`{client}` has no account on this host; ask an administrator to {remedy}, or to add the user to shared_account_users in agent.toml"
        ))
    }
}
