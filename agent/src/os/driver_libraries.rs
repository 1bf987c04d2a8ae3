//! Finds NVIDIA's libraries where the linker's cache does not list them, as in
//! `/usr/local/nvidia/lib64` of many cloud hosts.
//!
//! The agent's `LD_LIBRARY_PATH` names such a directory. Helpers and jobs inherit no variable from
//! the agent, so they get this directory and nothing else of that path.

use std::path::Path;
use std::sync::LazyLock;

/// The variable with the directories that the linker searches first.
pub const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";
const LIBRARIES: [&str; 2] = ["libcuda.so.1", "libnvidia-ml.so.1"];
const LINKER_CACHE: &str = "/etc/ld.so.cache";

/// The directories that programs on this host need on their [`LIBRARY_PATH`] to use its GPUs.
/// Usually there are none.
#[must_use]
pub fn directories() -> &'static [String] {
    static FOUND: LazyLock<Vec<String>> = LazyLock::new(|| match std::env::var(LIBRARY_PATH) {
        Ok(path) => find(&path, &std::fs::read(LINKER_CACHE).unwrap_or_default()),
        Err(_) => Vec::new(),
    });
    &FOUND
}

/// A directory of a library that `cache` lists is left out: it may be the system's, whose other
/// libraries would then replace those of a job's Python environment.
fn find(path: &str, cache: &[u8]) -> Vec<String> {
    let is_cached = |name: &str| {
        let mut texts = cache.split(|byte| *byte == 0);
        texts.any(|text| text.ends_with(name.as_bytes()))
    };
    let directory_of = |name: &str| {
        let mut directories = path.split(':').filter(|entry| entry.starts_with('/'));
        directories.find(|directory| Path::new(directory).join(name).exists())
    };
    let missing = LIBRARIES.into_iter().filter(|name| !is_cached(name));
    let mut found: Vec<String> = missing.filter_map(directory_of).map(Into::into).collect();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directory_of_a_driver_outside_the_cache_is_passed_on() {
        let driver = tempfile::tempdir().unwrap();
        for name in LIBRARIES {
            std::fs::write(driver.path().join(name), "").unwrap();
        }
        let directory = driver.path().to_str().unwrap();
        let path = format!("/opt/conda/lib::.:{directory}");
        assert_eq!(find(&path, b"\0/lib/libc.so.6\0"), [directory]);
        let cache = b"\0/lib/libcuda.so.1\0/lib/libnvidia-ml.so.1\0";
        assert!(find(&path, cache).is_empty());
        assert!(find("/opt/conda/lib", b"").is_empty());
    }
}
