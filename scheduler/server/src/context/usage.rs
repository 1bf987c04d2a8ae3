//! What the leader keeps in memory about usage for one term: the nodes' latest samples, and the
//! history that is not in the log yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use trainyard_core::{History, Samples};
use trainyard_proto::v1::{NodeUsage, UsageRow};

/// How long a sample is used: more than twice the longest interval of an agent.
const FRESH: Duration = Duration::from_secs(75);
/// Largest sample of a node that is kept.
const MAX_BYTES: usize = 256 * 1024;

/// The nodes' latest samples, and the usage history that is not in the log yet.
#[derive(Debug, Default)]
pub struct LiveUsage {
    nodes: Mutex<BTreeMap<String, (Instant, Arc<NodeUsage>)>>,
    pending: Mutex<History>,
    /// The reports for `/metrics`, and until when they are used.
    pub reports: Mutex<Option<(Instant, [Vec<UsageRow>; 3])>>,
}

impl LiveUsage {
    /// Replaces the sample of a node.
    pub fn receive(&self, node: &str, usage: NodeUsage) {
        let mut nodes = self.nodes.lock();
        if usage.attempts.is_empty() || usage.encoded_len() > MAX_BYTES {
            nodes.remove(node);
        } else {
            nodes.insert(node.to_owned(), (Instant::now(), Arc::new(usage)));
        }
    }

    /// The samples that are recent enough.
    pub fn samples(&self) -> Samples {
        let mut nodes = self.nodes.lock();
        nodes.retain(|_, (received, _)| received.elapsed() < FRESH);
        let samples = nodes.iter();
        let samples = samples.map(|(node, (_, usage))| (node.clone(), Arc::clone(usage)));
        Samples(samples.collect())
    }

    /// The history that is not in the log yet. Lock the state first.
    pub fn pending(&self) -> MutexGuard<'_, History> {
        self.pending.lock()
    }
}
