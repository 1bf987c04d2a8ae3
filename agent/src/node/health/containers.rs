//! Warns while the container runtime cannot pass GPUs to containers. NVIDIA's toolkit may write its
//! CDI specification only after the agent has started, so the check is repeated.
//!
//! Condition `ContainersLackGpus` (warning): No container runtime can pass GPUs into containers.
//! Either podman is older than 4.1 or has no readable and current CDI file, or docker does not
//! have NVIDIA's toolkit. Fix: Follow the message. The warning clears within 30 seconds after [the
//! CDI file](docs/admin/gpu-host.md#4-install-a-container-runtime) appears; restart the agent only
//! to change to another runtime.

use std::time::Duration;

use crate::container::{Runtime, cdi};
use crate::observed::ObservedState;
use crate::observed::condition::warning;

const SOURCE: &str = "containers";
/// Pauses between two checks.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Only podman certainly reads the CDI specification, which can become outdated at any time. For
/// other runtimes, this returns once nothing is missing.
pub(super) async fn watch(runtime: Runtime, observed: ObservedState) {
    let (mut pause, name) = (PAUSE_MIN, runtime.name());
    while let Some(lacks) = runtime.shortcoming().await {
        let message = format!(
            "containers may get no GPU: {lacks}; restart the agent if you set up a runtime other than {name}"
        );
        observed.set_conditions(SOURCE, vec![warning("ContainersLackGpus", message)]);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    observed.set_conditions(SOURCE, Vec::new());
    if name != "podman" {
        return;
    }
    loop {
        let message = cdi::outdated().map(|why| format!("CUDA may fail in containers: {why}"));
        let found = message.map(|message| warning("ContainersLackGpus", message));
        observed.set_conditions(SOURCE, found.into_iter().collect());
        tokio::time::sleep(PAUSE_MAX).await;
    }
}
