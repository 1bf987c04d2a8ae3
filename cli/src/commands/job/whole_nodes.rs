//! Warns of whole nodes that gave a job fewer GPUs than the class of its cluster has, as after
//! `trainyard node accept`.

use std::collections::BTreeSet;

use trainyard_proto::v1::{AttemptNode, Job};
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_shared::names::last_segment;

use crate::api::Api;

/// Checks the nodes of the latest attempt. Returns nothing if the cluster cannot be read.
pub(super) async fn warnings(api: &Api, job: &Job) -> Vec<String> {
    let nodes = job.attempts.last().map_or(&[][..], |it| &it.nodes);
    let cluster = job.spec.as_ref().and_then(|it| it.cluster.as_ref());
    let Some(cluster) = cluster.filter(|_| nodes.iter().any(|it| it.whole_node)) else {
        return Vec::new();
    };
    let cluster = api.get_cluster(&cluster.id).await;
    let cluster = cluster.unwrap_or_default();
    let class = match cluster.vm_size.as_str() {
        "" => &cluster.node_class,
        _ => &cluster.vm_size,
    };
    nodes.iter().filter_map(|it| warning(it, class)).collect()
}

/// Only a class that is derived from the hardware, such as `gpu8-h100`, tells its number of GPUs.
fn warning(node: &AttemptNode, class: &str) -> Option<String> {
    let (count, _) = class.strip_prefix("gpu")?.split_once('-')?;
    let count: usize = count.parse().ok()?;
    let cards: BTreeSet<u32> = node.gpus.iter().copied().map(card_of).collect();
    (node.whole_node && (1..count).contains(&cards.len())).then(|| {
        format!(
            "the job got only {} of the {count} GPUs of class {class} on node {}; to require all, request {count} GPUs on each node",
            cards.len(),
            last_segment(&node.node)
        )
    })
}
