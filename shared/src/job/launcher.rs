//! The environment variables by which a job's launcher tells each process its place in the job.
//!
//! Env files often have them with the values for one machine, which would make every process rank 0
//! of 1. So clients leave them out. Python has the same lists in `_environment.py`.

use trainyard_proto::v1::JobSpec;

const EACH_NODE: &[&str] = &["MASTER_ADDR", "MASTER_PORT", "NNODES", "NODE_RANK"];
/// Set for PyTorch's ranks, by the agent or by torchrun.
const RANKS: &[&str] = &[
    "GROUP_RANK",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "RANK",
    "WORLD_SIZE",
];
const GPUS: &str = "CUDA_VISIBLE_DEVICES";

/// Whether this job's launcher sets the variable.
#[must_use]
pub fn sets_variable(spec: &JobSpec, name: &str) -> bool {
    let custom = spec.custom_toolkit_settings.as_ref();
    let each_node = custom.is_some_and(|settings| settings.each_node);
    let pytorch = (spec.py_torch_settings.as_ref())
        .is_some_and(|settings| !settings.communication_backend.eq_ignore_ascii_case("mpi"));
    let torchrun = spec.torchrun_settings.is_some();
    let tensorflow = (spec.tensor_flow_settings.as_ref()).is_some_and(|settings| {
        spec.node_count > 1
            || settings.worker_count > 1
            || settings
                .parameter_server_count
                .is_some_and(|count| count > 0)
            || settings.evaluator
    });
    let shares_node = spec
        .resources_per_node
        .is_some_and(|part| part.gpus.is_some());
    each_node && EACH_NODE.contains(&name)
        || (pytorch || torchrun) && RANKS.contains(&name)
        || pytorch && name == "NODE_RANK"
        || torchrun && name == "PET_LOCAL_ADDR"
        || tensorflow && name == "TF_CONFIG"
        || (pytorch || tensorflow || shares_node) && name == GPUS
}
