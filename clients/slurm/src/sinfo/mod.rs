//! `sinfo`: lists partitions and nodes. Nodes that look the same in the chosen columns share a row.

mod fields;

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;

use crate::columns::Format;
use crate::error::Error;
use crate::getopt::{Command, Opt, Parsed};
use crate::json::{self, Syntax};
use crate::node::{self, Node};
use crate::partitions::{Named, Partitions};
use crate::site::Site;
use crate::times::Clock;
use crate::{output, values};
use fields::{Context, Field, Value};

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    Opt::value("partition", "NAMES").short('p').aliases(&["partitions"]).env(&["PARTITION"]).works("Only these partitions"),
    Opt::value("nodes", "NODES").short('n').works("Only these nodes"),
    Opt::value("states", "STATES").short('t').works("Only nodes in one of these states; a&b for both"),
    Opt::flag("dead").short('d').works("Only nodes that do not respond"),
    Opt::flag("responding").short('r').works("Only nodes that respond"),
    Opt::flag("Node").short('N').works("One row for each node and partition"),
    Opt::flag("summarize").short('s').works("One row for each partition"),
    Opt::flag("list-reasons").short('R').works("Why nodes accept no jobs"),
    Opt::flag("long").short('l').works("More columns"),
    Opt::flag("exact").short('e').works("Separate rows for nodes with different CPUs or memory"),
    Opt::flag("noheader").short('h').works("Omit the header"),
    // `%all` prints every letter, as does `-O All`.
    Opt::value("format", "FORMAT").short('o').env(&["FORMAT"]).works("Columns by letter, such as '%P %.6D %G'"),
    Opt::value("Format", "FIELDS").short('O').works("Columns by name, such as NodeHost,Gres:30,GresUsed"),
    Opt::value("sort", "LETTERS").short('S').env(&["SORT"]).works("Order of the rows, such as P,-m"),
    // There is one site, and nothing is hidden.
    Opt::flag("all").short('a').no_effect(),
    // There is one site, and nothing is hidden.
    Opt::value("clusters", "NAMES").short('M').no_effect(),
    Opt::flag("federation").no_effect(),
    Opt::flag("future").short('F').no_effect(),
    Opt::flag("hide").no_effect(),
    Opt::flag("local").no_effect(),
    // Memory is always in MiB.
    Opt::flag("noconvert").no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::value("iterate", "SECONDS").short('i').refused("use `watch sinfo`"),
    Opt::flag("reservation").short('T').refused("`trainyard node show` lists the reservations of a node"),
];

const COMMAND: Command = Command {
    usage: "sinfo [OPTIONS]",
    about: "Lists partitions and the state of their nodes.",
    options: &[OPTIONS, json::OPTIONS],
    permute: true,
};

struct Row<'a> {
    partition: &'a Named<'a>,
    nodes: Vec<Node<'a>>,
}

impl Row<'_> {
    fn value(&self, field: &Field, context: &Context<'_>) -> String {
        match field.value {
            Value::Fixed(text) => text.to_owned(),
            Value::OfPartition(value) => value(self.partition, context),
            Value::OfNode(value) => self
                .nodes
                .first()
                .map_or("n/a".to_owned(), |node| value(*node, context)),
            Value::Total(value) => value(&self.nodes),
            Value::Least(value) => {
                let values = || self.nodes.iter().map(|node| value(*node));
                format!(
                    "{}{}",
                    values().min().unwrap_or(0),
                    if values().min() == values().max() {
                        ""
                    } else {
                        "+"
                    }
                )
            }
        }
    }
}

/// `%#P` and `%#N` are as wide as the longest name.
fn format(
    given: &Parsed,
    partition_width: usize,
    node_width: usize,
) -> Result<Format<&'static Field>, Error> {
    let letters = |text: &str| {
        let text = text
            .replace("%#P", &format!("%{partition_width}P"))
            .replace("%#N", &format!("%{node_width}N"));
        Format::letters(&text, fields::by_letter)
    };
    let chosen = given
        .options
        .iter()
        .rfind(|it| it.name.eq_ignore_ascii_case("format"));
    let has = |name| given.has(name);
    let standard = match chosen {
        _ if Syntax::of(given)?.is_some() => {
            return Format::names(json::site::ROW_FIELDS, fields::by_name).map_err(Error::failure);
        }
        Some(option) if option.name == "Format" && option.text()?.eq_ignore_ascii_case("all") => {
            "%all"
        }
        Some(option) if option.name == "Format" => {
            return option.parse(|text| Format::names(text, fields::by_name));
        }
        Some(option) => return option.parse(letters),
        None if has("summarize") => "%#P %.5a %.10l %.16F %N",
        None if has("Node") && has("long") => {
            "%#N %.6D %#P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E"
        }
        None if has("Node") => "%#N %.6D %#P %6t",
        None if has("list-reasons") && has("long") => "%20E %12U %19H %6t %N",
        None if has("list-reasons") => "%20E %9u %19H %N",
        None if has("long") => "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N",
        None => "%#P %.5a %.10l %.6D %.6t %N",
    };
    letters(standard).map_err(Error::failure)
}

/// Which nodes the options select.
fn selection(given: &Parsed) -> Result<impl Fn(&Node<'_>) -> bool, Error> {
    let names = given
        .parse("nodes", values::hosts)?
        .map(BTreeSet::from_iter);
    let mut states: Vec<String> = given
        .list("states")?
        .iter()
        .map(|it| it.to_ascii_lowercase())
        .collect();
    if let Some(unknown) = states
        .iter()
        .flat_map(|it| it.split('&'))
        .find(|name| !node::is_state(name))
    {
        return Err(Error::usage(format!(
            "invalid node state \"{unknown}\"; use idle, mixed, allocated, drain, maint, reserved or down"
        )));
    }
    if states.is_empty() && given.has("list-reasons") {
        states = ["down", "drain", "maint"].map(str::to_owned).into();
    }
    let (dead, responding) = (given.has("dead"), given.has("responding"));
    Ok(move |node: &Node<'_>| {
        names
            .as_ref()
            .is_none_or(|names| names.contains(&node.status.name))
            && (states.is_empty()
                || states
                    .iter()
                    .any(|all| all.split('&').all(|name| node.is_in(name))))
            && if node.status.not_responding {
                !responding
            } else {
                !dead
            }
    })
}

fn rows<'a>(
    given: &Parsed,
    partitions: &'a [Named<'a>],
    columns: &[&Field],
    context: &Context<'_>,
) -> Result<Vec<Row<'a>>, Error> {
    let is_selected = selection(given)?;
    let (by_node, exact) = (given.has("Node"), given.has("exact"));
    let has_column = |names: &[&str]| columns.iter().any(|field| names.contains(&field.name));
    let may_be_empty =
        !by_node && !given.has("list-reasons") && !has_column(&["nodehost", "nodeaddr"]);
    let mut rows: Vec<Row<'a>> = Vec::new();
    let mut indexes: HashMap<Vec<String>, usize> = HashMap::new();
    for partition in partitions {
        let mut nodes: Vec<Node<'a>> = Node::all(partition.1).filter(&is_selected).collect();
        nodes.sort_by_key(|node| node.order());
        if nodes.is_empty() && may_be_empty && has_column(&["partition", "partitionname"]) {
            rows.push(Row {
                partition,
                nodes: Vec::new(),
            });
        }
        for node in nodes {
            let key = columns.iter().filter_map(|field| match field.value {
                Value::OfPartition(value) => Some(value(partition, context)),
                Value::OfNode(value) => Some(value(node, context)),
                Value::Least(value) => exact.then(|| value(node).to_string()),
                Value::Fixed(_) | Value::Total(_) => None,
            });
            let key = key.chain(by_node.then(|| node.status.name.clone()));
            let index = *indexes.entry(key.collect()).or_insert(rows.len());
            match rows.get_mut(index) {
                Some(row) => row.nodes.push(node),
                None => rows.push(Row {
                    partition,
                    nodes: vec![node],
                }),
            }
        }
    }
    if let Some(partition) = partitions
        .first()
        .filter(|_| rows.is_empty() && may_be_empty)
    {
        rows.push(Row {
            partition,
            nodes: Vec::new(),
        });
    }
    // A node is in its partition under each of that partition's names.
    for row in &mut rows {
        row.nodes.sort_by_key(|node| node.order());
        row.nodes.dedup_by_key(|node| node.order());
    }
    if by_node {
        rows.sort_by_key(|row| row.nodes.first().map(|node| node.order()));
    }
    Ok(rows)
}

/// Sorts by each letter of `--sort`, the most important one last.
fn sort(rows: &mut [Row<'_>], order: &str, context: &Context<'_>) -> Result<(), String> {
    for item in order.rsplit(',').filter(|item| !item.is_empty()) {
        let letter = item.trim_start_matches(['+', '-', '#']).parse().ok();
        let field = letter
            .and_then(fields::by_letter)
            .ok_or_else(|| format!("there is no field {item}"))?;
        let key = |row: &Row<'_>| {
            let value = row.value(field, context);
            (value.trim_end_matches('+').parse::<u64>().ok(), value)
        };
        if item.contains('-') {
            rows.sort_by_cached_key(|row| std::cmp::Reverse(key(row)))
        } else {
            rows.sort_by_cached_key(key)
        }
    }
    Ok(())
}

fn table(given: &Parsed, site: &Partitions, clock: &Clock) -> Result<String, Error> {
    given.refuse_words("select nodes with --nodes, and partitions with --partition")?;
    let default_partition = site.default_name();
    let context = Context {
        default_partition: &default_partition,
        cluster_name: site.cluster_name(),
        clock,
    };
    let mut partitions = site.names();
    if let Some(wanted) = given.text("partition")? {
        partitions.retain(|it| wanted.split(',').any(|name| name == it.0));
    }
    let partition_width = partitions
        .iter()
        .map(|it| it.0.len() + 1)
        .fold("PARTITION".len(), usize::max);
    let nodes = partitions.iter().flat_map(|it| &it.1.nodes);
    let format = format(
        given,
        partition_width,
        nodes
            .map(|it| it.name.len())
            .fold("NODELIST".len(), usize::max),
    )?;
    let mut rows = rows(
        given,
        &partitions,
        &format.fields().copied().collect::<Vec<_>>(),
        &context,
    )?;
    if let Some(order) = given.last("sort") {
        order.parse(|order| sort(&mut rows, order, &context))?;
    }
    if let Some(syntax) = Syntax::of(given)? {
        let mut described = HashMap::new();
        let records = rows.iter().map(|row| {
            let partition = described
                .entry(&row.partition.0)
                .or_insert_with(|| json::site::partition(row.partition, site.cluster_name()));
            json::site::row(partition, &row.nodes)
        });
        return Ok(syntax
            .document("sinfo", records, site.cluster_name(), clock.now)
            .collect());
    }
    let mut text = String::new();
    if !given.has("noheader") {
        if given.has("long") {
            text = clock
                .format_as(clock.now, "%a %b %d %H:%M:%S %Y")
                .unwrap_or_default()
                + "\n";
        }
        format.write_row(&mut text, |field| field.title);
    }
    for row in &rows {
        format.write_row(&mut text, |field| row.value(field, &context));
    }
    Ok(text)
}

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let mut given = COMMAND.parse(args)?;
    let variables = COMMAND.read_variables("SINFO_", |name| std::env::var_os(name))?;
    given.options.splice(..0, variables.options);
    let site = Site::connect()?.partitions_with_nodes().await?;
    output::print(&table(&given, &site, &Clock::system())?).map(|()| 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partitions::tests::site_with_nodes;

    fn lines(line: &str) -> Result<Vec<String>, Error> {
        let text = table(
            &COMMAND.read_line(line)?,
            &site_with_nodes(),
            &Clock::new(0, jiff::tz::TimeZone::UTC),
        )?;
        Ok(text
            .lines()
            .map(|line| line.trim_end().to_owned())
            .collect())
    }

    #[test]
    fn nodes_in_the_same_state_share_a_row() {
        let wanted = [
            "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST",
            "big          up 1-00:00:00      1  alloc h1",
            "gpu*         up   infinite      2   idle g[9-10]",
            "gpu*         up   infinite      1    mix g11",
            "gpu*         up   infinite      1  drain g12",
            "gpu*         up   infinite      1  down* g13",
            "old          up   infinite      0    n/a",
        ];
        assert_eq!(lines("-p big,gpu,old").unwrap(), wanted);
    }

    #[test]
    fn options_select_nodes_and_columns() {
        for (line, wanted) in [
            ("-h -o %P", "batch big cpu gpu* old vision/gpu"),
            ("-h -o %D,%F,%C", "6,2/2/2/6,10/22/16/48"),
            (
                "--format %P,%m --noconvert -p gpu",
                "PARTITION,MEMORY gpu*,32768+",
            ),
            ("-he -p gpu -o %m:%D -S m", "32768:1 65536:4"),
            (
                "-hN -o %N:%R -n h1,g[9-10]",
                "g9:gpu g10:gpu h1:batch h1:big",
            ),
            (
                "-h -t mix,ALLOCATED -O nodehost:|,gres:|,gresused:",
                "h1|gpu:h100:4|gpu:h100:4 g11|gpu:a100:4|gpu:a100:1",
            ),
            (
                "-h -t idle&drain -O statecomplete:/,features:",
                "idle+drain/ib,a100",
            ),
            ("-hR -o %N:%E:%u", "g12:fans:op g13:lost:Unknown"),
            ("-hd -o %n", "g13"),
            ("-h -t maint -o %D", "0"),
            ("-h -t maint -o %n", ""),
        ] {
            assert_eq!(lines(line).unwrap().join(" "), wanted, "{line}");
        }
        for (line, count) in [
            ("-o %all", 8),
            ("-O All", 8),
            ("-s", 7),
            ("-l", 11),
            ("-N", 8),
            ("-Nl", 9),
            ("-R", 3),
            ("-Rl", 4),
        ] {
            assert_eq!(lines(line).unwrap().len(), count, "{line}");
        }
    }

    #[test]
    fn what_is_unknown_is_refused_by_name() {
        for (line, wanted) in [
            ("-t asleep", "asleep"),
            ("-o %y", "%y"),
            ("-O colour", "colour"),
            ("-S y", "--sort"),
            ("gpu", "--partition"),
        ] {
            assert!(lines(line).unwrap_err().message.contains(wanted), "{line}");
        }
    }

    #[test]
    fn json_separates_nodes_with_different_memory_or_state() {
        let text = lines("--json -p gpu -n g[9-11]").unwrap().concat();
        let rows = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["sinfo"];
        assert_eq!(rows[0]["nodes"]["nodes"].to_string(), r#"["g9"]"#);
        assert_eq!(rows[0]["cpus"]["idle"], 8);
        assert_eq!(rows[0]["partition"]["maximums"]["time"]["infinite"], true);
        assert_eq!(rows[2]["gres"]["used"], "gpu:a100:1");
        assert!(rows[3].is_null());
    }
}
