//! Keeps an image's `LD_PRELOAD` away from the container's first process, and gives it back to the
//! tasks.
//!
//! The first process runs with the host's C library, which may be older than the preloaded library
//! needs. It gets the value under another name, because the agent reads the image's environment
//! variables from that process.

use std::collections::BTreeMap;

pub(crate) const NAME: &str = "LD_PRELOAD";
const SAVED: &str = "TRAINYARD_IMAGE_LD_PRELOAD";

/// For a shell in the container: executes its arguments with the variable renamed.
pub(crate) const SCRIPT: &str =
    r#"export TRAINYARD_IMAGE_LD_PRELOAD="${LD_PRELOAD-}"; unset LD_PRELOAD; exec "$@""#;

/// The variables that rename it in podman and docker, if the image has this value.
pub(crate) fn renamed(value: &str) -> BTreeMap<String, String> {
    let variables = [(NAME, ""), (SAVED, value)];
    variables.map(|(n, v)| (n.to_owned(), v.to_owned())).into()
}

/// Turns the variables of a first process into those of its image.
pub(crate) fn restore(environment: &mut BTreeMap<String, String>) {
    if let Some(value) = environment.remove(SAVED).filter(|value| !value.is_empty()) {
        environment.insert(NAME.to_owned(), value);
    }
}
