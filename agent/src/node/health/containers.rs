//! Warns while the container runtime cannot pass GPUs to containers. NVIDIA's toolkit may write its
//! CDI specification only after the agent has started, so the check is repeated until it passes.
//!
//! Condition `ContainersLackGpus` (warning): No container runtime can pass GPUs into containers.
//! Either podman is older than 4.1 or finds no readable description of the GPUs, or docker does not
//! have NVIDIA's toolkit. Fix: Follow the message. The warning clears within 30 seconds after [the
//! CDI file](docs/admin/gpu-host.md#4-install-a-container-runtime) appears; restart the agent only
//! to change to another runtime.

use std::time::Duration;

use crate::container::Runtime;
use crate::observed::ObservedState;
use crate::observed::condition::warning;

const SOURCE: &str = "containers";
/// Pauses between two checks.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Returns once nothing is missing.
pub(super) async fn watch(runtime: Runtime, observed: ObservedState) {
    let mut pause = PAUSE_MIN;
    while let Some(lacks) = runtime.shortcoming().await {
        let message = format!(
            "containers may get no GPU: {lacks}; restart the agent if you set up a runtime other than {}",
            runtime.name()
        );
        observed.set_conditions(SOURCE, vec![warning("ContainersLackGpus", message)]);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    observed.set_conditions(SOURCE, Vec::new());
}
