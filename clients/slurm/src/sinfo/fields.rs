//! The columns of `sinfo`.

use trainyard_shared::names::host_list;

use crate::getopt::VERSION;
use crate::node::{Node, cpu_counts, node_counts};
use crate::partitions::Named;
use crate::times::{Clock, short_duration};
use Value::{Fixed, Least, OfNode, OfPartition, Total};

/// What all rows share.
pub(super) struct Context<'a> {
    pub(super) default_partition: &'a str,
    pub(super) cluster_name: &'a str,
    pub(super) clock: &'a Clock,
}

#[derive(Clone, Copy)]
pub(super) enum Value {
    /// The same in every row.
    Fixed(&'static str),
    /// Partitions with different values get different rows.
    OfPartition(fn(&Named<'_>, &Context<'_>) -> String),
    /// Nodes with different values get different rows.
    OfNode(fn(Node<'_>, &Context<'_>) -> String),
    /// The smallest value of the row's nodes, with `+` if they differ. With `--exact`, like
    /// `OfNode`.
    Least(fn(Node<'_>) -> u64),
    /// About all nodes of the row.
    Total(fn(&[Node<'_>]) -> String),
}

pub(super) struct Field {
    /// For `--format`; a space if there is none.
    letter: char,
    /// For `--Format`.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) value: Value,
}

const fn field(letter: char, name: &'static str, title: &'static str, value: Value) -> Field {
    Field {
        letter,
        name,
        title,
        value,
    }
}

#[rustfmt::skip]
const FIELDS: &[Field] = &[
    field('P', "partition", "PARTITION", OfPartition(|it, site| format!("{}{}", it.0, if it.0 == site.default_partition { "*" } else { "" }))),
    field('R', "partitionname", "PARTITION", OfPartition(|it, _| it.0.clone())),
    field('V', "cluster", "CLUSTER", OfPartition(|_, site| site.cluster_name.to_owned())),
    field('l', "time", "TIMELIMIT", OfPartition(|it, _| duration(it.1.job_limits.and_then(|it| it.max_time), "infinite"))),
    field('L', "defaulttime", "DEFAULTTIME", OfPartition(|it, _| duration(it.1.job_limits.and_then(|it| it.default_time), "n/a"))),
    field('T', "statelong", "STATE", OfNode(|node, _| node.state(false))),
    field('t', "statecompact", "STATE", OfNode(|node, _| node.state(true))),
    field(' ', "statecomplete", "STATECOMPLETE", OfNode(|node, _| node.complete_state())),
    field('n', "nodehost", "HOSTNAMES", OfNode(|node, _| node.status.name.clone())),
    field('o', "nodeaddr", "NODE_ADDR", OfNode(|node, _| node.status.address.clone())),
    field('f', "features", "AVAIL_FEATURES", OfNode(|node, _| or(&node.features(), "(null)"))),
    field('b', "features_act", "ACTIVE_FEATURES", OfNode(|node, _| or(&node.features(), "(null)"))),
    field('G', "gres", "GRES", OfNode(|node, _| or(&node.gres(), "(null)"))),
    field(' ', "gresused", "GRES_USED", OfNode(|node, _| or(&node.used_gres(), "(null)"))),
    field(' ', "allocmem", "ALLOCMEM", OfNode(|node, _| node.allocated_memory_mib().to_string())),
    field('E', "reason", "REASON", OfNode(|node, _| or(&node.status.reason, "none"))),
    field('u', "user", "USER", OfNode(|node, _| or(&node.status.reason_user, "Unknown"))),
    field('U', "userlong", "USER", OfNode(|node, _| or(&node.status.reason_user, "Unknown"))),
    field('H', "timestamp", "TIMESTAMP", OfNode(|node, site| node.status.reason_time.map_or("Unknown".to_owned(), |it| site.clock.format(it.seconds)))),
    field('z', "socketcorethread", "S:C:T", OfNode(|node, _| format!("1:{}:1", node.shape.cpus))),
    field('c', "cpus", "CPUS", Least(|node| node.shape.cpus.into())),
    field('Y', "cores", "CORES", Least(|node| node.shape.cpus.into())),
    field('m', "memory", "MEMORY", Least(|node| node.memory_mib())),
    field('D', "nodes", "NODES", Total(|nodes| nodes.len().to_string())),
    field('N', "nodelist", "NODELIST", Total(|nodes| host_list::compress(nodes.iter().map(|node| node.status.name.as_str())))),
    field('A', "nodeai", "NODES(A/I)", Total(|nodes| joined(&node_counts(nodes)[..2]))),
    field('F', "nodeaiot", "NODES(A/I/O/T)", Total(|nodes| joined(&node_counts(nodes)))),
    field('C', "cpusstate", "CPUS(A/I/O/T)", Total(|nodes| joined(&cpu_counts(nodes)))),
    field('a', "available", "AVAIL", Fixed("up")),
    field('s', "size", "JOB_SIZE", Fixed("1-infinite")),
    field('r', "root", "ROOT", Fixed("no")),
    field('h', "oversubscribe", "OVERSUBSCRIBE", Fixed("NO")),
    field('g', "groups", "GROUPS", Fixed("all")),
    field('i', "reservation", "RESERVATION", Fixed("")),
    field('X', "sockets", "SOCKETS", Fixed("1")),
    field('Z', "threads", "THREADS", Fixed("1")),
    field('d', "disk", "TMP_DISK", Fixed("0")),
    field('w', "weight", "WEIGHT", Fixed("1")),
    field('e', "freemem", "FREE_MEM", Fixed("N/A")),
    field('O', "cpusload", "CPU_LOAD", Fixed("N/A")),
    field('M', "preemptmode", "PREEMPT_MODE", Fixed("N/A")),
    field(' ', "port", "PORT", Fixed("N/A")),
    field('B', "maxcpuspernode", "MAX_CPUS_PER_NODE", Fixed("UNLIMITED")),
    field('I', "priorityjobfactor", "PRIO_JOB_FACTOR", Fixed("1")),
    field('p', "prioritytier", "PRIO_TIER", Fixed("1")),
    field('S', "allocnodes", "ALLOCNODES", Fixed("all")),
    field(' ', "comment", "COMMENT", Fixed("(null)")),
    field(' ', "extra", "EXTRA", Fixed("(null)")),
    field('v', "version", "VERSION", OfNode(|_, _| VERSION.replace("slurm ", ""))),
];

pub(super) fn by_letter(letter: char) -> Option<&'static Field> {
    FIELDS
        .iter()
        .find(|field| field.letter == letter && letter != ' ')
}

pub(super) fn by_name(name: &str) -> Option<&'static Field> {
    FIELDS.iter().find(|field| field.name == name)
}

fn or(text: &str, default: &str) -> String {
    if text.is_empty() { default } else { text }.to_owned()
}

fn duration(time: Option<prost_types::Duration>, default: &str) -> String {
    time.map_or(default.to_owned(), |time| {
        short_duration(time.seconds.unsigned_abs())
    })
}

fn joined(numbers: &[u64]) -> String {
    numbers
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join("/")
}
