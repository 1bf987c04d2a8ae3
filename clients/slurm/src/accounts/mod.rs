//! `sacctmgr` and `sshare`, as far as tools use them to check an account: they list the caller's
//! own accounts, and change nothing.

mod limits;

use std::ffi::OsString;

use nix::unistd::{User, getuid};

use crate::columns::Width;
use crate::error::Error;
use crate::getopt::{Command, Opt, Parsed};
use crate::output;
use crate::partitions::Partitions;
use crate::site::Site;
use limits::Quotas;

#[rustfmt::skip]
const LAYOUT: &[Opt] = &[
    Opt::flag("parsable").short('p').works("End each value with |"),
    Opt::flag("parsable2").short('P').works("Separate values by |"),
];

#[rustfmt::skip]
const SACCTMGR_OPTIONS: &[Opt] = &[
    Opt::flag("noheader").short('n').works("Omit the header"),
    Opt::flag("associations").short('s').works("One row for each of the user's accounts"),
    // The command changes nothing.
    Opt::flag("immediate").short('i').no_effect(),
    Opt::flag("quiet").short('Q').no_effect(),
    // The command changes nothing.
    Opt::flag("readonly").short('r').no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::optional("json", "VERSION").refused("use --parsable2"),
    Opt::optional("yaml", "VERSION").refused("use --parsable2"),
];

const SACCTMGR: Command = Command {
    usage: "sacctmgr [OPTIONS] show|list user|associations|accounts|qos|clusters [NAME] [user=NAME] [account=NAMES] [format=FIELDS]",
    about: "Lists your accounts, and the site's QOS names.",
    options: &[SACCTMGR_OPTIONS, LAYOUT],
    permute: true,
};

#[rustfmt::skip]
const SSHARE_OPTIONS: &[Opt] = &[
    Opt::flag("noheader").short('n').works("Omit the header"),
    Opt::value("format", "FIELDS").short('o').works("Columns, such as Account%30,RawShares"),
    Opt::value("accounts", "NAMES").short('A').works("Only these accounts"),
    Opt::value("users", "NAME").short('u').works("Your own name"),
    // Only your own rows are listed.
    Opt::flag("Users").short('U').no_effect(),
    // Only your own rows are listed.
    Opt::value("clusters", "NAMES").short('M').no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::flag("all").short('a').refused("`trainyard usage` reports the usage of all users"),
    Opt::flag("long").short('l').refused("`trainyard usage` reports usage"),
    Opt::optional("json", "VERSION").refused("use --parsable2"),
    Opt::optional("yaml", "VERSION").refused("use --parsable2"),
];

const SSHARE: Command = Command {
    usage: "sshare [OPTIONS]",
    about: "Lists your accounts and their weights.",
    options: &[SSHARE_OPTIONS, LAYOUT],
    permute: true,
};

/// The fields of both commands. Any prefix selects one.
const FIELDS: &str = "Account User Cluster Name Partition QOS DefaultAccount DefaultQOS Share RawShares Priority Description";
/// The other fields of `sacctmgr`, besides [`limits::FIELDS`]. All but the first two are empty.
const OTHER_FIELDS: &str = "Fairshare QOSLevel AdminLevel Comment Coordinators DefaultWCKey Flags GraceTime GrpCPUs GrpCPUMins GrpJobsAccrue GrpMemory \
    GrpNodes GrpTRESRunMins GrpWall ID LFT LimitFactor Lineage MaxCPUs MaxCPUMins MaxCPUsPU MaxCPUsPerUser MaxJobsAccrue MaxJobsAccruePA \
    MaxJobsAccruePU MaxJobsAccruePerAccount MaxJobsAccruePerUser MaxNodes MaxNodesPU MaxNodesPerUser MaxTRES MaxTRESMins MaxTRESMinsPerJob \
    MaxTRESPerJob MaxTRESPerNode MaxTRESPJ MaxTRESPN MaxTRESRunMinsPA MaxTRESRunMinsPU MaxTRESRunMinsPerAccount MaxTRESRunMinsPerUser MaxWall \
    MaxWallDurationPerJob MinPrioThreshold MinTRES MinTRESPerJob Organization ParentID ParentName Preempt PreemptExemptTime PreemptMode QOSRaw \
    RGT UsageFactor UsageThreshold";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entity {
    User,
    Association,
    Qos,
    Cluster,
}

#[derive(Debug)]
struct Query {
    entity: Entity,
    fields: String,
    /// The command's fields, separated by spaces.
    known: &'static [&'static str],
    users: Vec<String>,
    /// Names of accounts or, for [`Entity::Qos`], of QOS.
    names: Vec<String>,
}

fn is_prefix(typed: &str, word: &str) -> bool {
    !typed.is_empty()
        && word
            .get(..typed.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(typed))
}

impl Query {
    fn of_sacctmgr(given: &Parsed) -> Result<Query, Error> {
        let words = given.text_words()?;
        let refusal = || {
            Error::failure(format!(
                "`sacctmgr {}` is not supported: only users, associations, accounts, qos and clusters can be shown; use `trainyard workspace` \
                 for accounts and their limits, and `trainyard user` for users",
                words.join(" ")
            ))
        };
        let [verb, noun, conditions @ ..] = &words[..] else {
            return Err(refusal());
        };
        let nouns = [
            ("users", Entity::User, "User,DefaultAccount"),
            (
                "associations",
                Entity::Association,
                "Cluster,Account,User,Partition,Share,QOS%30,GrpJobs,GrpTRES,MaxJobs,MaxSubmit",
            ),
            ("accounts", Entity::Association, "Account,Description%20"),
            (
                "qos",
                Entity::Qos,
                "Name,Priority,MaxTRESPU,MaxJobsPU,MaxSubmitPU,MaxTRESPA,MaxJobsPA,MaxSubmitPA",
            ),
            ("clusters", Entity::Cluster, "Cluster"),
        ];
        let found = nouns.into_iter().find(|it| is_prefix(noun, it.0));
        let (noun, entity, mut fields) = found
            .filter(|_| is_prefix(verb, "show") || is_prefix(verb, "list"))
            .ok_or_else(refusal)?;
        let mut query = Query {
            entity,
            fields: String::new(),
            known: &[FIELDS, limits::FIELDS, OTHER_FIELDS],
            users: Vec::new(),
            names: Vec::new(),
        };
        let mut with_associations = given.has("associations");
        for condition in conditions {
            let (key, value) = condition.split_once('=').unwrap_or(("names", condition));
            let values = value.split(',').map(str::to_owned);
            match key {
                _ if condition.eq_ignore_ascii_case("where") => {}
                _ if condition.len() > 4 && is_prefix(condition, "withassociations") => {
                    with_associations = true
                }
                _ if is_prefix(key, "format") => query.fields += &format!("{value},"),
                _ if is_prefix(key, "users") || is_prefix(key, "names") && noun == "users" => {
                    query.users.extend(values)
                }
                _ if is_prefix(key, "accounts") || is_prefix(key, "names") => {
                    query.names.extend(values)
                }
                // There is only one.
                _ if is_prefix(key, "clusters") => {}
                _ => {
                    return Err(Error::failure(format!(
                        "the condition {condition} is not supported; use user=, account= or name="
                    )));
                }
            }
        }
        if entity == Entity::User && with_associations {
            query.entity = Entity::Association;
            fields = "User,DefaultAccount,Cluster,Account,Share,QOS%30";
        }
        if query.fields.is_empty() {
            query.fields = fields.to_owned();
        }
        Ok(query)
    }

    fn of_sshare(given: &Parsed) -> Result<Query, Error> {
        given.refuse_words("select accounts with --accounts")?;
        Ok(Query {
            entity: Entity::Association,
            fields: given
                .text("format")?
                .unwrap_or("Account%-20,User,RawShares")
                .to_owned(),
            known: &[FIELDS],
            users: given.list("users")?,
            names: given.list("accounts")?,
        })
    }

    fn columns(&self) -> Result<Vec<(&'static str, Width)>, Error> {
        let column = |item: &str| {
            let name = item.split('%').next().unwrap_or_default();
            let titles = self.known.iter().flat_map(|titles| titles.split(' '));
            let title = titles
                .filter(|title| is_prefix(name, title))
                .min_by_key(|title| title.len() != name.len());
            let title = title.ok_or_else(|| {
format!("the field {name} is not supported: use fields such as {}; `trainyard usage` reports usage", FIELDS.replace(' ', ", "))
})?;
            let default = title
                .len()
                .max(if title.contains("TRES") { 17 } else { 10 })
                .to_string();
            let width = item
                .split_once('%')
                .map_or(default.as_str(), |(_, width)| width);
            match Width::read(width.trim_start_matches('-'))? {
                (read, "") => Ok((title, Width::new(read.characters, !width.starts_with('-')))),
                _ => Err(format!("the width in {item} is not a number")),
            }
        };
        self.fields
            .split(',')
            .filter(|item| !item.is_empty())
            .map(column)
            .collect::<Result<_, String>>()
            .map_err(Error::failure)
    }

    /// `login`: the caller's name on this host.
    fn table(
        &self,
        given: &Parsed,
        site: &Partitions,
        quotas: &Quotas,
        login: Option<&str>,
    ) -> Result<String, Error> {
        let columns = self.columns()?;
        if let Some(other) = self
            .users
            .iter()
            .find(|name| **name != site.user && Some(name.as_str()) != login)
        {
            return Err(Error::failure(format!(
                "only your own accounts can be listed; `trainyard user show -n {other}` shows the roles of that user"
            )));
        }
        // Slurm's account names are in lower case, and tools compare them as such.
        let default_account = site
            .defaults()
            .map(|it| it.0.to_ascii_lowercase())
            .unwrap_or_default();
        let mut names = match self.entity {
            Entity::User => vec![default_account.clone()],
            Entity::Association => site
                .account_names()
                .iter()
                .map(|name| name.to_ascii_lowercase())
                .collect(),
            Entity::Qos => site.qos_names(),
            Entity::Cluster => vec![site.cluster_name().to_owned()],
        };
        names.retain(|name| {
            self.names.is_empty() || self.names.iter().any(|it| it.eq_ignore_ascii_case(name))
        });
        let value = |name: &str, title: &str| {
            let account = site
                .account(name)
                .filter(|_| matches!(self.entity, Entity::User | Entity::Association));
            match (title, account) {
                ("Name", _) | ("Account", Some(_)) => name.to_owned(),
                ("User", _) => self
                    .users
                    .first()
                    .map_or(login.unwrap_or(&site.user), String::as_str)
                    .to_owned(),
                ("Cluster", _) => site.cluster_name().to_owned(),
                ("QOS" | "QOSLevel", _) => site.qos_names().join(","),
                ("DefaultAccount", _) => default_account.clone(),
                ("DefaultQOS", _) => "normal".to_owned(),
                ("Share" | "RawShares" | "Fairshare", Some(account)) => account.weight.to_string(),
                ("Description", Some(account)) => account.workspace.clone(),
                ("Priority", _) if self.entity == Entity::Qos => {
                    i32::from(site.priority(name)).to_string()
                }
                _ => {
                    let account = account.or_else(|| site.account(&default_account));
                    let workspace = account.map_or("", |account| &account.workspace);
                    quotas
                        .value(title, workspace, &site.user)
                        .unwrap_or_default()
                }
            }
        };
        let (trailing, is_parsable) = (
            given.has("parsable"),
            given.has("parsable") || given.has("parsable2"),
        );
        let line = |cell: &dyn Fn(&str, Width) -> String| {
            let cells = columns.iter().map(|&(title, width)| {
                let mut text = String::new();
                let shown = if is_parsable {
                    Width::new(0, false)
                } else {
                    width
                };
                shown.write(&mut text, &cell(title, width), Some('+'));
                text
            });
            cells
                .collect::<Vec<_>>()
                .join(if is_parsable { "|" } else { " " })
                + if trailing { "|\n" } else { "\n" }
        };
        let mut text = String::new();
        if !given.has("noheader") {
            text += &line(&|title, _| title.to_owned());
            if !is_parsable {
                text += &line(&|_, width| "-".repeat(width.characters));
            }
        }
        text.extend(
            names
                .iter()
                .map(|name| line(&|title, _| value(name, title))),
        );
        Ok(text)
    }

    async fn print(&self, given: &Parsed) -> Result<u8, Error> {
        let (columns, connection) = (self.columns()?, Site::connect()?);
        let site = connection.partitions().await?;
        let mut quotas = Quotas::default();
        if limits::FIELDS
            .split(' ')
            .any(|limit| columns.iter().any(|(title, _)| *title == limit))
        {
            let accounts = site.accounts.iter().filter(|account| account.can_submit);
            quotas = Quotas::fetch(
                &connection,
                accounts.map(|account| account.workspace.as_str()),
            )
            .await?;
        }
        let mut logins = User::from_uid(getuid())
            .ok()
            .flatten()
            .map(|user| user.name)
            .into_iter()
            .chain(std::env::var("USER"))
            .collect::<Vec<_>>();
        logins.retain(|login| self.users.is_empty() || self.users.contains(login));
        output::print(&self.table(given, &site, &quotas, logins.first().map(String::as_str))?)
            .map(|()| 0)
    }
}

pub(crate) async fn sacctmgr(args: Vec<OsString>) -> Result<u8, Error> {
    let given = SACCTMGR.parse(args)?;
    Query::of_sacctmgr(&given)?.print(&given).await
}

pub(crate) async fn sshare(args: Vec<OsString>) -> Result<u8, Error> {
    let given = SSHARE.parse(args)?;
    Query::of_sshare(&given)?.print(&given).await
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Quota, UserLimits};

    use super::*;
    use crate::partitions::tests::site;

    fn quotas() -> Quotas {
        let user = |gpus, running_jobs| UserLimits {
            gpus,
            running_jobs,
            ..Default::default()
        };
        let speech = Quota {
            gpus: Some(16),
            gpu_hours: Some(1.5),
            each_user: Some(user(Some(2), Some(5))),
            users: [("ann".into(), user(Some(4), None))].into(),
            ..Default::default()
        };
        let site = Quota {
            each_user: Some(user(Some(8), Some(3))),
            ..Default::default()
        };
        Quotas(
            [
                ("workspaces/speech/quota".into(), speech),
                ("quota".into(), site),
            ]
            .into(),
        )
    }

    fn words(line: &str) -> String {
        let table = || {
            let (command, line) = line.split_once(' ').unwrap();
            let given = if command == "sshare" {
                SSHARE
            } else {
                SACCTMGR
            }
            .read_line(line)?;
            let query = if command == "sshare" {
                Query::of_sshare(&given)?
            } else {
                Query::of_sacctmgr(&given)?
            };
            query.table(&given, &site(), &quotas(), Some("a.smith"))
        };
        table()
            .unwrap_or_else(|error| error.message)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn the_callers_accounts_are_listed_under_either_name() {
        for (line, wanted) in [
            (
                "sacctmgr -n -s list user a.smith format=account%256",
                "p123 speech vision",
            ),
            ("sacctmgr -nP show user ann", "ann|speech"),
            (
                "sacctmgr -np show assoc where user=ann account=P123 format=cluster,acc,share",
                "trainyard|p123|1|",
            ),
            (
                "sacctmgr show qos debug format=name%4,priority",
                "Name Priority ---- ---------- deb+ 3",
            ),
            ("sacctmgr show cluster -nP", "trainyard"),
            (
                "sshare -U --format Account%256 --noheader",
                "p123 speech vision",
            ),
        ] {
            assert_eq!(words(line), wanted);
        }
    }

    #[test]
    fn everything_else_is_refused_with_an_alternative() {
        for line in [
            "sacctmgr add user bob",
            "sacctmgr show tres",
            "sacctmgr list user bob",
            "sshare -o FairShare",
            "sshare -a",
        ] {
            assert!(words(line).contains("`trainyard "), "{line}");
        }
    }

    #[test]
    fn limits_are_the_lowest_that_apply_to_the_caller() {
        assert_eq!(
            words(
                "sacctmgr -nP show assoc speech,vision format=GrpTRES,GrpTRESMins,MaxJobs,MaxTRES"
            ),
            "gres/gpu=16|gres/gpu=90|3| ||3|"
        );
        assert_eq!(
            words("sacctmgr -nP show qos low format=MaxTRESPerUser,MaxTRESPA,MaxWall"),
            "gres/gpu=4|gres/gpu=16|"
        );
    }
}
