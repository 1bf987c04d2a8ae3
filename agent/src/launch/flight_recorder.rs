//! Sets the environment variables of PyTorch's flight recorder, so that its dumps stay with the job's logs and the agent can request one.

use trainyard_proto::v1::JobSpec;

use crate::layout::Layout;
use crate::layout::environment::Environment;

/// Collectives that each rank remembers.
const ENTRIES: &str = "2000";

/// Adds the variables that a job with GPUs or a PyTorch launcher does not set itself, under either of their names.
pub(crate) fn add(spec: Option<&JobSpec>, layout: &Layout, environment: &mut Environment) {
    let is_torch =
        spec.is_some_and(|it| it.py_torch_settings.is_some() || it.torchrun_settings.is_some());
    let is_slurm = spec.is_some_and(|it| it.slurm_settings.is_some());
    if is_slurm || !is_torch && layout.gpus.is_empty() {
        return;
    }
    // PyTorch appends the rank to both paths.
    let name = format!("flight-recorder-{}-rank-", layout.attempt);
    let dump = layout.stdouterr_dir.join(&name).to_string();
    let pipe = layout.job_root.join(".flight-recorder-");
    let defaults: [(&[&str], String); 4] = [
        (
            &["TORCH_NCCL_TRACE_BUFFER_SIZE", "TORCH_FR_BUFFER_SIZE"],
            ENTRIES.to_owned(),
        ),
        (
            &["TORCH_NCCL_DEBUG_INFO_TEMP_FILE", "TORCH_FR_DUMP_TEMP_FILE"],
            dump,
        ),
        (
            &["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"],
            pipe.display().to_string(),
        ),
        (&["TORCH_NCCL_DUMP_ON_TIMEOUT"], "1".to_owned()),
    ];
    for (names, value) in defaults {
        if !names.iter().any(|name| environment.contains_key(*name)) {
            // Only the older name: every release reads it, and a script can still set either name.
            environment.insert(names[0].to_owned(), value);
        }
    }
}
