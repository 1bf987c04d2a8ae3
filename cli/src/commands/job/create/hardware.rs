//! Adds the hardware requirements of the command line to a job. Pure.

use clap::Args;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::hardware::split_node_list;
use trainyard_shared::text::size::parse_gigabytes;

use super::applied::Applied;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct HardwareArgs {
    /// Use only nodes with one of these GPU models, such as a100,h100; matches any part of the
    /// model name, case-insensitive
    #[arg(long, alias = "gpu-type", value_name = "MODEL", value_delimiter = ',')]
    gpu_model: Vec<String>,
    /// Use only nodes whose GPUs each have at least this many gigabytes of memory
    #[arg(long, value_name = "GB", value_parser = parse_gigabytes)]
    gpu_memory: Option<u32>,
    /// Use only nodes that have all of these labels; 'a|b' accepts either label.
    /// `trainyard node list` shows the labels
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    node_label: Vec<String>,
    /// Never use these nodes, such as gpu07 or 'gpu[01-04]'; adds to the exclusions in the job file
    #[arg(long, value_name = "NODES")]
    exclude: Vec<String>,
    /// Keep each N consecutive nodes in one topology domain, such as a rack, even if the job must
    /// wait; N must divide the number of nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    segment: Option<u32>,
}

impl HardwareArgs {
    /// Applies the flags to the job, and records the fields that they set in `given`.
    pub(super) fn add_to(&self, spec: &mut JobSpec, applied: &mut Applied) {
        if let Some(least) = self.gpu_memory {
            spec.resources_per_node
                .get_or_insert_default()
                .gpu_memory_gb = least;
            applied.flag(
                "resourcesPerNode.gpuMemoryGB",
                format!("--gpu-memory {least}"),
            );
        }
        if let Some(size) = self.segment {
            spec.segment = size;
            applied.flag("segment", "--segment");
        }
        if !self.gpu_model.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            selector.gpu_models.clone_from(&self.gpu_model);
            applied.flag("nodeSelector.gpuModels", "--gpu-model");
        }
        if !self.node_label.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            selector.labels.clone_from(&self.node_label);
            applied.flag("nodeSelector.labels", "--node-label");
        }
        if !self.exclude.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            let names = self.exclude.iter().flat_map(|list| split_node_list(list));
            selector.exclude_nodes.extend(names.map(str::to_owned));
            applied.flag("nodeSelector.excludeNodes", "--exclude");
        }
    }
}
