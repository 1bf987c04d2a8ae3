//! `sacctmgr` and `sshare`, as far as tools use them to check an account: they list the caller's own accounts, and change nothing.

use std::ffi::OsString;

use nix::unistd::{User, getuid};

use crate::columns::Width;
use crate::error::Error;
use crate::getopt::{Command, Opt, Parsed};
use crate::output;
use crate::partitions::Partitions;
use crate::site::Site;

#[rustfmt::skip]
const LAYOUT: &[Opt] = &[
    Opt::flag("parsable").short('p').works("End each value with |"),
    Opt::flag("parsable2").short('P').works("Separate values by |"),
];

#[rustfmt::skip]
const SACCTMGR_OPTIONS: &[Opt] = &[
    Opt::flag("noheader").short('n').works("Omit the header"),
    Opt::flag("associations").short('s').works("One row for each of the user's accounts"),
    Opt::flag("immediate").short('i').no_effect(),
    Opt::flag("quiet").short('Q').no_effect(),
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
    Opt::flag("Users").short('U').no_effect(),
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

/// The titles of all fields. Any prefix selects one.
const FIELDS: [&str; 12] = [
    "Account",
    "User",
    "Cluster",
    "Name",
    "Partition",
    "QOS",
    "DefaultAccount",
    "DefaultQOS",
    "Share",
    "RawShares",
    "Priority",
    "Description",
];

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
                "Cluster,Account,User,Partition,Share,QOS%30",
            ),
            ("accounts", Entity::Association, "Account,Description%20"),
            ("qos", Entity::Qos, "Name,Priority"),
            ("clusters", Entity::Cluster, "Cluster"),
        ];
        let found = nouns.into_iter().find(|it| is_prefix(noun, it.0));
        let (noun, entity, fields) = found
            .filter(|_| is_prefix(verb, "show") || is_prefix(verb, "list"))
            .ok_or_else(refusal)?;
        let mut query = Query {
            entity,
            fields: String::new(),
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
        let is_expanded = entity == Entity::User && with_associations;
        if query.fields.is_empty() {
            query.fields = if is_expanded {
                "User,DefaultAccount,Cluster,Account,Share,QOS%30"
            } else {
                fields
            }
            .to_owned();
        }
        query.entity = if is_expanded {
            Entity::Association
        } else {
            entity
        };
        Ok(query)
    }

    fn of_sshare(given: &Parsed) -> Result<Query, Error> {
        if let Some(word) = given.text_words()?.first() {
            return Err(Error::usage(format!(
                "unexpected argument {word}; select accounts with --accounts"
            )));
        }
        Ok(Query {
            entity: Entity::Association,
            fields: given
                .text("format")?
                .unwrap_or("Account%-20,User,RawShares")
                .to_owned(),
            users: given.list("users")?,
            names: given.list("accounts")?,
        })
    }

    fn columns(&self) -> Result<Vec<(&'static str, Width)>, Error> {
        let column = |item: &str| {
            let (name, width) = item.split_once('%').unwrap_or((item, "10"));
            let title = FIELDS.into_iter().find(|title| is_prefix(name, title));
            let title = title.ok_or_else(|| {
                format!(
                    "the field {name} is not supported: use {}; `trainyard usage` reports usage",
                    FIELDS.join(", ")
                )
            })?;
            match Width::read(width.trim_start_matches('-'))? {
                (Width { characters, .. }, "") => Ok((
                    title,
                    Width {
                        characters,
                        right_aligned: !width.starts_with('-'),
                    },
                )),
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
                ("QOS", _) => site.qos_names().join(","),
                ("DefaultAccount", _) => default_account.clone(),
                ("DefaultQOS", _) => "normal".to_owned(),
                ("Share" | "RawShares", Some(account)) => account.weight.to_string(),
                ("Description", Some(account)) => account.workspace.clone(),
                ("Priority", _) if self.entity == Entity::Qos => {
                    i32::from(site.priority(name)).to_string()
                }
                _ => String::new(),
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
                    Width {
                        characters: 0,
                        ..width
                    }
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
        let site = Site::connect()?.partitions().await?;
        let mut logins = User::from_uid(getuid())
            .ok()
            .flatten()
            .map(|user| user.name)
            .into_iter()
            .chain(std::env::var("USER"))
            .collect::<Vec<_>>();
        logins.retain(|login| self.users.is_empty() || self.users.contains(login));
        output::print(&self.table(given, &site, logins.first().map(String::as_str))?).map(|()| 0)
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
    use super::*;
    use crate::partitions::tests::site;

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
            query.table(&given, &site(), Some("a.smith"))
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
        crate::getopt::assert_documented("sacctmgr", SACCTMGR_OPTIONS);
        crate::getopt::assert_documented("sshare", SSHARE_OPTIONS);
    }
}
