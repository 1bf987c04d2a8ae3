//! `scontrol`: finds the subcommand, which may be abbreviated. Only jobs can be changed; for nodes
//! it names the `trainyard` command to use.

mod host_lists;
mod show_site;

use std::ffi::OsString;

use crate::error::Error;
use crate::getopt::{Command, Opt};
use crate::json::{self, Syntax};
use crate::site::Site;
use crate::times::Clock;
use crate::{job_control, output, show_job};

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    Opt::flag("oneliner").short('o').works("One line for each record"),
    // There is one site, and nothing is hidden.
    Opt::flag("all").short('a').no_effect(),
    Opt::value("clusters", "NAME").short('M').works("Only all, or the name of this installation"),
    // It also adds `JOB_GRES`, but no `CPU_IDs`.
    Opt::flag("details").short('d').works("Add the GPUs of each node to show job"),
    Opt::flag("federation").no_effect(),
    Opt::flag("future").short('F').no_effect(),
    Opt::flag("hide").no_effect(),
    Opt::flag("local").no_effect(),
    Opt::flag("quiet").short('Q').no_effect(),
    Opt::flag("sibling").no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::value("uid", "USER").short('u').refused("run the command as that user"),
];

const COMMAND: Command = Command {
    usage: "scontrol [OPTIONS] COMMAND",
    about: "Shows jobs, nodes and partitions, and changes jobs.\n\n\
        Commands:\n  \
        show job [ID] | node [NODES] | partition [NAME] | config\n  \
        show hostnames [LIST] | hostlist LIST | hostlistsorted LIST\n  \
        hold | release | requeue | requeuehold IDS\n  \
        update JobId=ID KEY=VALUE...\n  \
        ping | version",
    options: &[OPTIONS, json::OPTIONS],
    permute: true,
};

/// A name, the length of its shortest abbreviation, and the alternative if it is not supported.
type Keyword = (&'static str, usize, Option<&'static str>);

#[rustfmt::skip]
const VERBS: &[Keyword] = &[
    ("show", 2, None), ("hold", 2, None), ("uhold", 2, None), ("release", 3, None), ("requeue", 3, None), ("requeuehold", 8, None),
    ("update", 1, None), ("ping", 1, None), ("version", 4, None), ("help", 2, None),
    ("reboot", 3, Some("use `trainyard node reboot`")),
    ("cancel_reboot", 3, Some("use `trainyard node reboot --cancel`")),
    ("create", 2, Some("use `trainyard cluster create` for a partition, and `trainyard node reserve` for a reservation")),
    ("delete", 3, Some("use `trainyard cluster delete`, `trainyard node delete` or `trainyard node unreserve`")),
    ("reconfigure", 3, Some("changes take effect immediately; see `trainyard apply`")),
    ("suspend", 2, Some("use `scontrol requeuehold`, or `scancel --signal=STOP`")),
    ("resume", 3, Some("use `scontrol release`, or `scancel --signal=CONT`")),
    ("top", 3, Some("raise the job's priority with `scontrol update JobId=ID QOS=high`")),
    ("write", 5, Some("a job's script is stored like a secret, which even its owner cannot read; `scontrol show job` has the script's path, and `trainyard export` prints the site's settings")),
    ("listpids", 5, Some("use `trainyard job exec` to run `ps` in the job")),
    ("token", 3, Some("use `trainyard token create`")),
];

#[rustfmt::skip]
const ENTITIES: &[Keyword] = &[
    ("jobs", 1, None), ("jobid", 4, None), ("nodes", 1, None), ("nodename", 5, None), ("partitions", 1, None), ("partitionname", 10, None),
    ("config", 1, None), ("hostnames", 5, None), ("hostlist", 5, None), ("hostlistsorted", 9, None),
    ("steps", 2, Some("use `sacct -j ID`")),
    ("reservations", 1, Some("`trainyard node show` lists the reservations of a node")),
    ("assoc_mgr", 2, Some("use `sacctmgr show associations`, or `trainyard usage`")),
    ("topology", 1, Some("`trainyard node show` has the location of a node")),
];

/// `prefix`: the words before this one.
fn find(keywords: &[Keyword], prefix: &str, word: &str) -> Result<&'static str, Error> {
    let typed = word.to_ascii_lowercase();
    match keywords
        .iter()
        .find(|(name, shortest, _)| typed.len() >= *shortest && name.starts_with(&typed))
    {
        Some((name, _, None)) => Ok(name),
        Some((name, _, Some(alternative))) => Err(Error::failure(format!(
            "{prefix} {name} is not supported: {alternative}"
        ))),
        None => Err(Error::failure(format!(
            "`{}` is not supported; `scontrol --help` lists the commands",
            format!("{prefix} {word}").trim_end()
        ))),
    }
}

/// Reads `ENTITY [VALUE...]` or `ENTITY=VALUE`.
fn entity<'a>(words: &[&'a str]) -> Result<(&'static str, Vec<&'a str>), Error> {
    let mut first = words.first().copied().unwrap_or_default().splitn(2, '=');
    let name = find(ENTITIES, "scontrol show", first.next().unwrap_or_default())?;
    Ok((name, first.chain(words.iter().skip(1).copied()).collect()))
}

async fn show(
    words: &[&str],
    one_line: bool,
    details: bool,
    syntax: Option<Syntax>,
) -> Result<u8, Error> {
    let (entity, values) = entity(words)?;
    let list = values.join(",");
    let text = match entity {
        "jobs" | "jobid" => return show_job::run(&values, one_line, details, syntax).await,
        "hostnames" => {
            let of_job = || {
                ["SLURM_JOB_NODELIST", "SLURM_NODELIST"]
                    .into_iter()
                    .find_map(|name| std::env::var(name).ok())
            };
            let list = Some(list).filter(|list| !list.is_empty()).or_else(of_job);
            let list = list.ok_or_else(|| {
                Error::failure("host list is empty; name one, or run the command in a job")
            })?;
            host_lists::expand(&list)?
                .into_iter()
                .map(|name| name + "\n")
                .collect()
        }
        "hostlist" | "hostlistsorted" => {
            let list = match list.as_str() {
                "" => {
                    return Err(Error::failure(
                        "host list is empty; name the hosts, or the absolute path of a file that lists them",
                    ));
                }
                path if path.starts_with('/') => read_hosts(path)?,
                _ => list,
            };
            host_lists::compress(&host_lists::expand(&list)?, entity == "hostlistsorted") + "\n"
        }
        "config" => show_site::config(&Site::connect()?.partitions().await?, &Clock::system()),
        _ => {
            let site = Site::connect()?.partitions_with_nodes().await?;
            let show = match entity {
                "nodes" | "nodename" => show_site::nodes,
                _ => show_site::partitions,
            };
            show(&site, &list, one_line, syntax, &Clock::system())?
        }
    };
    output::print(&text).map(|()| 0)
}

fn read_hosts(path: &str) -> Result<String, Error> {
    let text = trainyard_runtime::text_file::open(path);
    let text = text.map_err(|error| Error::failure(format!("cannot read {path}: {error}")))?;
    Ok(text.split_whitespace().collect::<Vec<_>>().join(","))
}

async fn ping() -> Result<u8, Error> {
    let site = Site::connect()?;
    let answer = site.partitions().await;
    let address = site
        .client
        .schedulers()
        .and_then(|all| all.into_iter().next());
    let state = if answer.is_ok() { "UP" } else { "DOWN" };
    output::print(&format!(
        "Slurmctld(primary) at {} is {state}\n",
        address.as_deref().unwrap_or("trainyard")
    ))?;
    answer.map(|_| 0)
}

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let given = COMMAND.parse(args)?;
    let words = given.text_words()?;
    let Some((verb, words)) = words.split_first() else {
        return Err(Error::failure(
            "there is no interactive mode; name a command, such as `scontrol show job`",
        ));
    };
    if given.has("clusters") {
        Site::connect()?.check_installation(&given).await?;
    }
    let (verb, syntax) = (find(VERBS, "scontrol", verb)?, Syntax::of(&given)?);
    let is_text = |entity: &str| entity == "config" || entity.starts_with("host");
    if syntax.is_some() && (verb != "show" || is_text(entity(words)?.0)) {
        return Err(Error::usage(
            "--json and --yaml work only with show job, show node and show partition",
        ));
    }
    match verb {
        "show" => show(words, given.has("oneliner"), given.has("details"), syntax).await,
        "ping" => ping().await,
        option @ ("help" | "version") => {
            COMMAND.parse(vec![format!("--{option}").into()]).map(|_| 0)
        }
        verb => job_control::run(verb, words).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_can_be_abbreviated() {
        for (typed, verb) in [
            ("sho", "show"),
            ("REQUEUE", "requeue"),
            ("requeueh", "requeuehold"),
            ("u", "update"),
            ("uh", "uhold"),
        ] {
            assert_eq!(find(VERBS, "scontrol", typed), Ok(verb));
        }
        assert_eq!(entity(&["hostname", "a"]), Ok(("hostnames", vec!["a"])));
        assert_eq!(
            entity(&["hostnames=a[1-2]"]),
            Ok(("hostnames", vec!["a[1-2]"]))
        );
        assert_eq!(entity(&["JobId=7"]), Ok(("jobid", vec!["7"])));
        assert_eq!(entity(&["part"]), Ok(("partitions", vec![])));
        assert!(entity(&[]).is_err() && entity(&["host"]).is_err());
        assert!(
            find(VERBS, "scontrol", "reboot")
                .unwrap_err()
                .message
                .contains("trainyard node reboot")
        );
    }
}
