//! Computes how many ranks of a job run on each of its nodes, in the same way as the agents.

use trainyard_proto::v1::{Attempt, JobSpec};

/// Ranks of each node, in order.
pub(super) fn of_nodes(spec: &JobSpec, attempt: &Attempt) -> Vec<u32> {
    if let Some(torchrun) = &spec.torchrun_settings {
        let nodes = attempt.nodes.iter();
        return nodes
            .map(|node| match torchrun.nproc_per_node {
                0 => u32::try_from(node.gpus.len()).unwrap_or(u32::MAX).max(1),
                count => count,
            })
            .collect();
    }
    let counts = [
        spec.py_torch_settings.as_ref().map(|it| it.process_count),
        spec.horovod_settings.as_ref().map(|it| it.process_count),
        spec.custom_mpi_settings.as_ref().map(|it| it.process_count),
        spec.chainer_settings.as_ref().map(|it| it.process_count),
        spec.cntk_settings.as_ref().map(|it| it.process_count),
        spec.caffe_settings.as_ref().map(|it| it.process_count),
        spec.tensor_flow_settings.as_ref().map(|it| it.worker_count),
    ];
    let nodes = u32::try_from(attempt.nodes.len())
        .unwrap_or(u32::MAX)
        .max(1);
    let all = match counts.into_iter().flatten().next() {
        None | Some(0) => nodes,
        Some(count) => count,
    };
    // Blocks as even as they can be, the longer ones first.
    (0..nodes)
        .map(|node| all / nodes + u32::from(node < all % nodes))
        .collect()
}

/// Which node has a rank.
pub(super) fn node_of(ranks: &[u32], rank: u32) -> Option<usize> {
    let mut end = 0u32;
    ranks.iter().position(|count| {
        end = end.saturating_add(*count);
        rank < end
    })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNode, PyTorchSettings, TorchrunSettings};

    use super::*;

    #[test]
    fn ranks_are_where_the_agents_start_them() {
        let node = |gpus: &[u32]| AttemptNode {
            gpus: gpus.to_vec(),
            ..AttemptNode::default()
        };
        let attempt = Attempt {
            nodes: vec![node(&[0, 1]), node(&[0, 1])],
            ..Attempt::default()
        };
        let torchrun = JobSpec {
            torchrun_settings: Some(Box::new(TorchrunSettings::default())),
            ..JobSpec::default()
        };
        assert_eq!(of_nodes(&torchrun, &attempt), [2, 2]);
        let five = JobSpec {
            py_torch_settings: Some(Box::new(PyTorchSettings {
                process_count: 5,
                ..PyTorchSettings::default()
            })),
            ..JobSpec::default()
        };
        let ranks = of_nodes(&five, &attempt);
        assert_eq!(ranks, [3, 2]);
        let nodes = [0, 2, 3, 4, 5].map(|rank| node_of(&ranks, rank));
        assert_eq!(nodes, [Some(0), Some(0), Some(1), Some(1), None]);
        assert_eq!(of_nodes(&JobSpec::default(), &attempt), [1, 1]);
    }
}
