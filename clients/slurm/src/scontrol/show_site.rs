//! `scontrol show node`, `show partition` and `show config`. Pure.

use std::collections::BTreeMap;

use trainyard_shared::limits::MAX_ARRAY_JOBS;
use trainyard_shared::names::host_list;

use super::host_lists;
use crate::error::Error;
use crate::getopt::VERSION;
use crate::jobs::RECENT_SECONDS;
use crate::json::{self, Syntax};
use crate::node::{self, Node};
use crate::partitions::{self, Named, Partitions};
use crate::show_job::{join_lines, or_null};
use crate::times::{Clock, long_duration};

/// The nodes of a list, or all nodes.
pub(super) fn nodes(
    site: &Partitions,
    list: &str,
    one_line: bool,
    syntax: Option<Syntax>,
    clock: &Clock,
) -> Result<String, Error> {
    let partitions = site.names();
    let mut known: BTreeMap<&str, (Node<'_>, Vec<&str>)> = BTreeMap::new();
    for (name, partition) in &partitions {
        for node in Node::all(partition) {
            known
                .entry(&node.status.name)
                .or_insert((node, Vec::new()))
                .1
                .push(name);
        }
    }
    let mut shown: Vec<_> = known.values().collect();
    shown.sort_by_key(|it| it.0.order());
    if !list.is_empty() {
        let find = |name: &String| {
            known.get(name.as_str()).ok_or_else(|| {
                Error::failure(format!(
                    "Node {name} not found; `sinfo -N` lists your nodes"
                ))
            })
        };
        shown = host_lists::expand(list)?
            .iter()
            .map(find)
            .collect::<Result<_, _>>()?;
    }
    if let Some(syntax) = syntax {
        let records = shown
            .iter()
            .map(|(node, partitions)| json::site::node(*node, partitions));
        return Ok(syntax
            .document("nodes", records, site.cluster_name(), clock.now)
            .collect());
    }
    Ok(shown
        .into_iter()
        .map(|(node, partitions)| join_lines(&node_lines(*node, partitions, clock), one_line))
        .collect())
}

fn node_lines(node: Node<'_>, partitions: &[&str], clock: &Clock) -> Vec<String> {
    let (status, cpus) = (node.status, node.shape.cpus);
    let mut lines = vec![
        format!("NodeName={} CoresPerSocket={cpus}", status.name),
        format!(
            "CPUAlloc={} CPUEfctv={cpus} CPUTot={cpus} CPULoad=N/A",
            status.allocated_cpus
        ),
        format!("AvailableFeatures={}", or_null(&node.features())),
        format!("ActiveFeatures={}", or_null(&node.features())),
        format!("Gres={}", or_null(&node.gres())),
        format!("GresUsed={}", or_null(&node.used_gres())),
        format!("NodeAddr={} NodeHostName={}", status.address, status.name),
        format!(
            "RealMemory={} AllocMem={} FreeMem=N/A Sockets=1",
            node.memory_mib(),
            node.allocated_memory_mib()
        ),
        format!(
            "State={} ThreadsPerCore=1",
            node.complete_state().to_ascii_uppercase()
        ),
        format!("Partitions={}", partitions.join(",")),
        format!("CfgTRES={}", node::total_tres(&[node])),
        format!("AllocTRES={}", node.allocated_tres()),
    ];
    if !status.reason.is_empty() {
        let user = if status.reason_user.is_empty() {
            "trainyard"
        } else {
            &status.reason_user
        };
        let since = status
            .reason_time
            .map(|time| format!(" [{user}@{}]", clock.format(time.seconds)));
        lines.push(format!(
            "Reason={}{}",
            status.reason,
            since.unwrap_or_default()
        ));
    }
    lines
}

/// The partition of this name, or all partitions.
pub(super) fn partitions(
    site: &Partitions,
    name: &str,
    one_line: bool,
    syntax: Option<Syntax>,
    clock: &Clock,
) -> Result<String, Error> {
    let mut shown = site.names();
    shown.retain(|it| name.is_empty() || it.0 == name);
    if shown.is_empty() && !name.is_empty() {
        return Err(Error::failure(format!(
            "Partition {name} not found; `sinfo -s` lists your partitions"
        )));
    }
    if let Some(syntax) = syntax {
        let records = shown
            .iter()
            .map(|named| json::site::partition(named, site.cluster_name()));
        return Ok(syntax
            .document("partitions", records, site.cluster_name(), clock.now)
            .collect());
    }
    let default = site.default_name();
    Ok(shown
        .iter()
        .map(|it| join_lines(&partition_lines(it, it.0 == default), one_line))
        .collect())
}

fn partition_lines((name, partition): &Named<'_>, is_default: bool) -> Vec<String> {
    let limits = partition.job_limits.unwrap_or_default();
    let time = |time: Option<prost_types::Duration>, default: &str| {
        time.map_or(default.to_owned(), |it| {
            long_duration(it.seconds.unsigned_abs())
        })
    };
    let all: Vec<_> = Node::all(partition).collect();
    let [.., cpus] = node::cpu_counts(&all);
    let nodes = host_list::compress(partition.nodes.iter().map(|node| node.name.as_str()));
    vec![
        format!("PartitionName={name}"),
        format!(
            "AllowGroups=ALL AllowAccounts={} AllowQos=ALL",
            partitions::allowed_accounts(partition)
        ),
        format!(
            "Default={} Hidden=NO",
            if is_default { "YES" } else { "NO" }
        ),
        format!(
            "DefaultTime={} MaxTime={}",
            time(limits.default_time, "NONE"),
            time(limits.max_time, "UNLIMITED")
        ),
        format!(
            "MaxNodes={} MinNodes=0 MaxCPUsPerNode=UNLIMITED",
            partition.max_nodes
        ),
        format!("Nodes={}", or_null(&nodes)),
        format!(
            "State=UP TotalCPUs={cpus} TotalNodes={} OverSubscribe=NO",
            partition.nodes.len()
        ),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".to_owned(),
        format!("TRES={}", node::total_tres(&all)),
    ]
}

/// The settings that tools read.
pub(super) fn config(site: &Partitions, clock: &Clock) -> String {
    let settings: [(&str, &str); 11] = [
        ("AccountingStorageType", "accounting_storage/slurmdbd"),
        ("ClusterName", site.cluster_name()),
        ("GresTypes", "gpu"),
        ("JobRequeue", "1"),
        ("KillWait", "30 sec"),
        ("MaxArraySize", &MAX_ARRAY_JOBS.to_string()),
        ("MinJobAge", &format!("{RECENT_SECONDS} sec")),
        (
            "MpiDefault",
            match site.config.default_mpi.as_str() {
                "" => "none",
                name => name,
            },
        ),
        ("SelectType", "select/cons_tres"),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ")),
        ("TRAINYARD_VERSION", env!("CARGO_PKG_VERSION")),
    ];
    let lines = settings.map(|(name, value)| format!("{name:23} = {value}\n"));
    format!(
        "Configuration data as of {}\n{}",
        clock.format(clock.now),
        lines.concat()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partitions::tests::site_with_nodes;

    #[test]
    fn records_are_words_with_keys() {
        let (site, clock) = (site_with_nodes(), Clock::new(0, jiff::tz::TimeZone::UTC));
        let has = |text: &str, words: &str| {
            words.split(' ').for_each(|word| {
                assert!(
                    text.split_whitespace().any(|it| it == word),
                    "{word}: {text}"
                )
            })
        };
        let text = nodes(&site, "h1,g12", true, None, &clock).unwrap();
        assert_eq!(text.lines().count(), 2);
        has(
            &text,
            "NodeName=h1 State=ALLOCATED Partitions=batch,big CfgTRES=cpu=8,mem=64G,gres/gpu=4 State=IDLE+DRAIN Reason=fans",
        );
        assert_eq!(
            nodes(&site, "", false, None, &clock)
                .unwrap()
                .matches("\n\n")
                .count(),
            6
        );
        assert!(
            nodes(&site, "g1", true, None, &clock)
                .unwrap_err()
                .message
                .starts_with("Node g1 not found")
        );
        has(
            &partitions(&site, "batch", false, None, &clock).unwrap(),
            "AllowAccounts=it,speech Default=NO MaxTime=1-00:00:00 Nodes=h1",
        );
        has(
            &partitions(&site, "gpu", true, None, &clock).unwrap(),
            "Default=YES MaxTime=UNLIMITED Nodes=g[9-13] TotalCPUs=40",
        );
        assert!(partitions(&site, "x", true, None, &clock).is_err());
        assert!(config(&site, &clock).contains("\nMinJobAge               = 300 sec\n"));
    }
}
