//! The latest samples that nodes have sent to the leader. They are never written to the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use trainyard_proto::v1::{AttemptSample, Job, NodeUsage};

/// Samples by the resource name of their node.
#[derive(Debug, Clone, Default)]
pub struct Samples(pub BTreeMap<String, Arc<NodeUsage>>);

impl Samples {
    /// The sample of a job's latest attempt on a node.
    pub(crate) fn of(&self, node: &str, job: &Job) -> Option<&AttemptSample> {
        let number = job.attempts.last()?.number;
        let mut attempts = self.0.get(node)?.attempts.iter();
        attempts.find(|it| it.uid == job.uid && it.attempt == number)
    }
}
