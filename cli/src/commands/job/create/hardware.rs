//! Adds the hardware requirements of the command line to a job. Pure.

use clap::Args;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::hardware::split_node_list;

use super::parameters::Given;

/// See the head of this file.
#[derive(Debug, Clone, Default, Args)]
pub(in crate::commands::job) struct HardwareArgs {
    /// Only nodes with GPUs of one of these models: a case-insensitive part of the name, such as a100,h100
    #[arg(long, value_name = "MODEL", value_delimiter = ',')]
    gpu_model: Vec<String>,
    /// Only nodes whose GPUs each have at least so many gigabytes of memory
    #[arg(long, value_name = "GB", value_parser = gigabytes)]
    gpu_memory: Option<u32>,
    /// Only nodes with all of these labels; 'a|b' means either. `trainyard node list` shows them
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    node_label: Vec<String>,
    /// Never these nodes, such as gpu07 or 'gpu[01-04]'; adds to those of the file
    #[arg(long, value_name = "NODES")]
    exclude: Vec<String>,
}

/// Parses `40`, `40G` or `40GB`.
fn gigabytes(text: &str) -> Result<u32, String> {
    let lower = text.to_ascii_lowercase();
    let number = lower.strip_suffix("gb").or(lower.strip_suffix('g'));
    let parsed = number.unwrap_or(&lower).parse();
    parsed.map_err(|_| "write a whole number of gigabytes, such as 40".to_owned())
}

impl HardwareArgs {
    /// Adds to the job what the flags say, and to `given` the fields that they have set.
    pub(super) fn add_to(&self, spec: &mut JobSpec, given: &mut Given) {
        let mut flag = |field: &str, flag: String| given.push((field.to_owned(), flag));
        if let Some(least) = self.gpu_memory {
            spec.resources_per_node
                .get_or_insert_default()
                .gpu_memory_gb = least;
            flag(
                "resourcesPerNode.gpuMemoryGB",
                format!("--gpu-memory {least}"),
            );
        }
        if !self.gpu_model.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            selector.gpu_models.clone_from(&self.gpu_model);
            flag("nodeSelector.gpuModels", "--gpu-model".to_owned());
        }
        if !self.node_label.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            selector.labels.clone_from(&self.node_label);
            flag("nodeSelector.labels", "--node-label".to_owned());
        }
        if !self.exclude.is_empty() {
            let selector = spec.node_selector.get_or_insert_default();
            let names = self.exclude.iter().flat_map(|list| split_node_list(list));
            selector.exclude_nodes.extend(names.map(str::to_owned));
            flag("nodeSelector.excludeNodes", "--exclude".to_owned());
        }
    }
}
