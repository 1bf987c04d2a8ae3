//! Numbers with their units, as explanations and warnings print them.

use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::memory::GB;
use trainyard_shared::text::plural;

/// `1 node`, `2 nodes`.
pub(super) fn count(number: u32, noun: &str) -> String {
    plural::count(number.into(), noun)
}

/// An amount of a node's resource, named as in `LargerThanNode.resource`: `1 GPU`, `8 CPUs`,
/// `64 GB of memory`.
pub(super) fn amount(number: u32, resource: &str) -> String {
    match resource {
        "" => count(number, "GPU"),
        "cpus" => count(number, "CPU"),
        "memoryGB" => format!("{number} GB of memory"),
        "memoryMiB" => format!("{number} MiB of memory"),
        other => format!("{number} {other}"),
    }
}

/// The memory that a job requests on each node: the number, the name of the resource, and the bytes
/// of its unit.
pub(super) fn memory(spec: &JobSpec) -> (u32, &'static str, u64) {
    let resources = spec.resources_per_node.unwrap_or_default();
    match resources.memory_mib {
        0 => (resources.memory_gb, "memoryGB", GB),
        mib => (mib, "memoryMiB", 1 << 20),
    }
}

/// `4 nodes`, with what their segments require.
pub(super) fn nodes(wanted: u32, segment: u32) -> String {
    match segment {
        0 | 1 => count(wanted, "node"),
        _ if segment == wanted => format!("{wanted} nodes in one topology domain"),
        _ => format!("{wanted} nodes, each {segment} in one topology domain"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_the_right_plural() {
        assert_eq!(amount(1, ""), "1 GPU");
        assert_eq!(amount(8, "cpus"), "8 CPUs");
        assert_eq!(amount(1, "memoryGB"), "1 GB of memory");
    }
}
