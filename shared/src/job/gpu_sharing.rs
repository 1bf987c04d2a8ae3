//! Rules for nodes that divide physical GPUs (cards) into MIG instances or replicas.
//!
//! Each instance or replica is one GPU of the inventory. A job with several GPUs gets different
//! cards and no MIG instance, because one CUDA process cannot use several instances. On such a
//! node, requirements on model and memory select single GPUs instead of the node.

use std::collections::BTreeSet;

use trainyard_proto::v1::{Gpu, JobSpec, Node};

use super::hardware::{is_model, least_gpu_memory_gb, memory_gb};

/// Difference between the indexes of two instances or replicas of one card.
pub const STRIDE: u32 = 1000;

/// Index of the card that the GPU with this index is, or is a part of.
#[must_use]
pub fn card_of(index: u32) -> u32 {
    index % STRIDE
}

/// Number of cards.
#[must_use]
pub fn cards(gpus: &[Gpu]) -> usize {
    let divided: BTreeSet<u32> = gpus.iter().filter_map(|gpu| gpu.card).collect();
    divided.len() + gpus.iter().filter(|gpu| gpu.card.is_none()).count()
}

/// The GPUs of a node that has MIG instances or replicas; `None` for any other node.
#[must_use]
pub fn divided(node: &Node) -> Option<&[Gpu]> {
    let gpus = &node.inventory.as_ref()?.gpus;
    gpus.iter().any(|gpu| gpu.card.is_some()).then_some(gpus)
}

/// What a job without GPU requirements gets if it takes the whole node: each unsplit card once or,
/// if there is none, all MIG instances.
#[must_use]
pub fn for_whole_node(gpus: &[Gpu]) -> Vec<&Gpu> {
    WantedGpus::default().candidates(gpus.iter())
}

/// What a job asks of the GPUs of each node.
#[derive(Debug, Clone, Copy, Default)]
pub struct WantedGpus<'a> {
    /// How many; `None`: it takes the whole node.
    pub count: Option<u32>,
    models: &'a [String],
    least_memory_gb: u32,
}

impl<'a> WantedGpus<'a> {
    /// Reads the requirements from a job's resources and node selector.
    #[must_use]
    pub fn of(spec: &'a JobSpec) -> Self {
        let selector = spec.node_selector.as_deref();
        Self {
            count: spec.resources_per_node.as_ref().and_then(|it| it.gpus),
            models: selector.map_or(&[], |it| &it.gpu_models),
            least_memory_gb: least_gpu_memory_gb(spec),
        }
    }

    /// Whether the job asks for more than one GPU.
    #[must_use]
    pub fn is_several(&self) -> bool {
        self.count.is_some_and(|count| count > 1)
    }

    /// Whether the GPU has the model and the memory that the job asks for.
    #[must_use]
    pub fn accepts(&self, gpu: &Gpu) -> bool {
        let has_model = |wanted: &String| is_model(&gpu.model, wanted);
        (self.models.is_empty() || self.models.iter().any(has_model))
            && memory_gb(gpu) >= u64::from(self.least_memory_gb)
    }

    /// The GPUs from which the job can take any combination of the size that it needs, in order.
    /// Only a card's first replica is included.
    #[must_use]
    pub fn candidates<'g>(&self, gpus: impl Iterator<Item = &'g Gpu>) -> Vec<&'g Gpu> {
        let mut seen = BTreeSet::new();
        let is_instance = |gpu: &Gpu| !gpu.mig_profile.is_empty();
        let mut found: Vec<&Gpu> = gpus
            .filter(|gpu| self.accepts(gpu))
            .filter(|gpu| is_instance(gpu) || gpu.card.is_none_or(|card| seen.insert(card)))
            .collect();
        if self.is_several() || self.count.is_none() && !found.iter().all(|gpu| is_instance(gpu)) {
            found.retain(|gpu| !is_instance(gpu));
        }
        found
    }

    /// Whether the job can get its GPUs from these.
    #[must_use]
    pub fn is_among<'g>(&self, gpus: impl Iterator<Item = &'g Gpu>) -> bool {
        let needed = usize::try_from(self.count.unwrap_or(1)).unwrap_or(usize::MAX);
        self.candidates(gpus).len() >= needed
    }

    /// False if the node has divided cards, and the job could not get its GPUs there even if all
    /// were free.
    #[must_use]
    pub fn allows(&self, node: &Node) -> bool {
        divided(node).is_none_or(|gpus| self.is_among(gpus.iter()))
    }
}
