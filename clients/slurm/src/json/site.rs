//! Nodes and partitions in the documents of `scontrol` and `sinfo`.

use serde_json::{Map, Value};
use trainyard_shared::names::host_list;

use super::{EMPTY_LIST, infinite, minutes, number, time, unset};
use crate::getopt::VERSION;
use crate::node::{self, Node};
use crate::partitions::{self, Named, features};

fn states(node: Node<'_>) -> Vec<String> {
    node.complete_state()
        .split('+')
        .map(str::to_ascii_uppercase)
        .collect()
}

pub(crate) fn node(node: Node<'_>, partitions: &[&str]) -> Value {
    let (status, cpus) = (node.status, node.shape.cpus);
    object! {
        "name hostname" => status.name,
        "address" => status.address,
        "partitions" => partitions,
        "state" => states(node),
        "reason" => status.reason,
        "reason_set_by_user" => status.reason_user,
        "reason_changed_at" => time(status.reason_time.map(|time| time.seconds)),
        "cpus effective_cpus cores" => cpus,
        "alloc_cpus" => status.allocated_cpus,
        "alloc_idle_cpus" => cpus.saturating_sub(status.allocated_cpus),
        "real_memory" => node.memory_mib(),
        "alloc_memory" => node.allocated_memory_mib(),
        "features active_features" => features::of_shape(node.shape),
        "gres" => node.gres(),
        "gres_used" => node.used_gres(),
        "tres" => node::total_tres(&[node]),
        "tres_used" => node.allocated_tres(),
        "version" => VERSION.trim_start_matches("slurm "),
        "boards sockets threads weight" => 1,
        "architecture burstbuffer_network_address cluster_name comment extra gpu_spec instance_id instance_type mcs_label operating_system
         owner reservation specialized_cpus" => "",
        "energy.current_watts free_mem" => unset(),
        "boot_time last_busy resume_after slurmd_start_time" => time(None),
        "cpu_binding cpu_load energy.average_watts energy.base_consumed_energy energy.consumed_energy energy.last_collected
         energy.previous_consumed_energy port res_cores_per_gpu specialized_cores specialized_memory temporary_disk tres_weighted" => 0,
        "external_sensors power" => Map::new(),
        "gres_drained" => "N/A",
        "next_state_after_reboot" => ["INVALID"],
    }
}

pub(crate) fn partition((name, partition): &Named<'_>, cluster: &str) -> Value {
    let limits = partition.job_limits.unwrap_or_default();
    let limit = |time: prost_types::Duration| minutes(time.seconds.unsigned_abs());
    let nodes: Vec<_> = Node::all(partition).collect();
    let per_gpu = [
        ("Cpu", u64::from(limits.cpus_per_gpu)),
        (
            "Mem",
            (u64::from(limits.memory_gb_per_gpu) * 1_000_000_000) >> 20,
        ),
    ];
    let per_gpu = per_gpu.iter().filter(|(_, amount)| *amount > 0);
    object! {
        "name" => name,
        "cluster" => cluster,
        "partition.state" => ["UP"],
        "accounts.allowed" => partitions::allowed_accounts(partition),
        "nodes.configured" => host_list::compress(nodes.iter().map(|node| node.status.name.as_str())),
        "nodes.total" => nodes.len(),
        "cpus.total" => node::cpu_counts(&nodes)[3],
        "tres.configured" => node::total_tres(&nodes),
        "defaults.time" => limits.default_time.map_or_else(unset, limit),
        "defaults.job" => per_gpu.map(|(kind, amount)| format!("Def{kind}PerGPU={amount}")).collect::<Vec<_>>().join(","),
        "maximums.time" => limits.max_time.map_or_else(infinite, limit),
        "maximums.nodes" => number(partition.max_nodes),
        "maximums.cpus_per_node maximums.cpus_per_socket" => infinite(),
        "maximums.oversubscribe.jobs maximums.shares priority.job_factor priority.tier" => 1,
        "accounts.deny alternate groups.allowed node_sets nodes.allowed_allocation qos.allowed qos.assigned qos.deny tres.billing_weights" => "",
        "defaults.partition_memory_per_cpu defaults.partition_memory_per_node maximums.over_time_limit maximums.partition_memory_per_cpu
         maximums.partition_memory_per_node suspend_time timeouts.resume timeouts.suspend" => unset(),
        "cpus.task_binding defaults.memory_per_cpu grace_time maximums.memory_per_cpu minimums.nodes" => 0,
        "maximums.oversubscribe.flags select_type" => EMPTY_LIST,
    }
}

/// The `sinfo` fields in which the nodes of a [`row`] must agree.
pub(crate) const ROW_FIELDS: &str =
    "PartitionName,StateComplete,Features,Gres,GresUsed,AllocMem,Reason,User,TimeStamp,CPUs,Memory";

/// `partition` is the result of [`partition`].
pub(crate) fn row(partition: &Value, nodes: &[Node<'_>]) -> Value {
    let first = nodes.first().copied();
    let text = |value: fn(Node<'_>) -> String| first.map(value).unwrap_or_default();
    let (node_counts, cpu_counts) = (node::node_counts(nodes), node::cpu_counts(nodes));
    let cpus = || nodes.iter().map(|node| node.shape.cpus);
    let memory = || nodes.iter().map(|node| node.memory_mib());
    object! {
        "node.state" => first.map_or(vec!["UNKNOWN".to_owned()], states),
        "nodes.nodes nodes.hostnames" => nodes.iter().map(|node| &node.status.name).collect::<Vec<_>>(),
        "nodes.addresses" => nodes.iter().map(|node| &node.status.address).collect::<Vec<_>>(),
        "nodes.allocated" => node_counts[0],
        "nodes.idle" => node_counts[1],
        "nodes.other" => node_counts[2],
        "nodes.total" => node_counts[3],
        "cpus.allocated" => cpu_counts[0],
        "cpus.idle" => cpu_counts[1],
        "cpus.other" => cpu_counts[2],
        "cpus.total" => cpu_counts[3],
        "cpus.minimum cores.minimum" => cpus().min().unwrap_or(0),
        "cpus.maximum cores.maximum" => cpus().max().unwrap_or(0),
        "cpus.per_node.max" => infinite(),
        "memory.minimum" => memory().min().unwrap_or(0),
        "memory.maximum" => memory().max().unwrap_or(0),
        "memory.allocated" => first.map_or(0, Node::allocated_memory_mib),
        "features.total features.active" => text(|node| node.features()),
        "gres.total" => text(|node| node.gres()),
        "gres.used" => text(|node| node.used_gres()),
        "reason.description" => text(|node| node.status.reason.clone()),
        "reason.user" => text(|node| node.status.reason_user.clone()),
        "reason.time" => first.and_then(|node| node.status.reason_time).map_or(0, |time| time.seconds),
        "cluster" => partition["cluster"],
        "partition" => partition,
        "sockets.minimum sockets.maximum threads.minimum threads.maximum weight.minimum weight.maximum" => 1,
        "comment extra reservation resource_spec.cpus" => "",
        "memory.free.minimum memory.free.maximum" => unset(),
        "cpus.load.minimum cpus.load.maximum disk.minimum disk.maximum port resource_spec.memory" => 0,
    }
}
