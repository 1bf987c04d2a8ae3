//! Compares NVIDIA's CDI specification with the host. The file is generated once, and does not
//! follow a driver upgrade or a device that appears later.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// Where runtimes look for specifications. The last directory takes precedence.
pub(super) const DESCRIPTIONS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// The kind of a specification of GPUs.
pub(super) const KIND: &str = "nvidia.com/gpu";
/// CUDA needs this device, which exists only after its first use.
const UVM: &str = "/dev/nvidia-uvm";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Specification {
    kind: String,
    devices: Vec<Specification>,
    container_edits: Edits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Edits {
    device_nodes: Vec<Entry>,
    mounts: Vec<Entry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    path: PathBuf,
    host_path: Option<PathBuf>,
    major: Option<u32>,
}

/// What is outdated in the specification of the host's GPUs, with the remedy.
pub(crate) fn outdated() -> Option<String> {
    let directories = DESCRIPTIONS.iter().rev().flat_map(fs::read_dir);
    let (path, specification) = directories.flatten().flatten().find_map(|file| {
        let path = file.path();
        let text = fs::read_to_string(&path).ok()?;
        let found: Specification = match path.extension()?.to_str()? {
            "json" => serde_json::from_str(&text).ok()?,
            "yaml" => serde_saphyr::from_str(&text).ok()?,
            _ => return None,
        };
        (found.kind == KIND).then_some((path, found))
    })?;
    let major = |path: &Path| fs::metadata(path).ok().map(|file| libc::major(file.rdev()));
    let (path, fault) = (path.display(), fault(&specification, major)?);
    Some(format!(
        "the CDI specification {path} is outdated, because {fault}; run `nvidia-ctk cdi generate --output={path}`, or remove it and \
         enable nvidia-cdi-refresh.service"
    ))
}

/// `major`: the major device number of a file, or `None` if the host lacks the file.
fn fault(specification: &Specification, major: impl Fn(&Path) -> Option<u32>) -> Option<String> {
    let parts = specification.devices.iter().chain([specification]);
    let edits = parts.map(|part| &part.container_edits);
    let devices = edits.clone().flat_map(|edits| &edits.device_nodes);
    for mount in edits.flat_map(|edits| &edits.mounts) {
        if let Some(path) = mount.host_path.as_deref().filter(|it| it.is_absolute())
            && major(path).is_none()
        {
            return Some(format!("it names {}, which does not exist", path.display()));
        }
    }
    for device in devices.clone() {
        let path = device.host_path.as_ref().unwrap_or(&device.path);
        if device.major.zip(major(path)).is_some_and(|(a, b)| a != b) {
            return Some(format!(
                "the device number of {} has changed",
                path.display()
            ));
        }
    }
    let has_uvm = devices.into_iter().any(|it| it.path == Path::new(UVM));
    (!has_uvm && major(UVM.as_ref()).is_some()).then(|| format!("it lacks {UVM}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_specification_must_match_the_hosts_files_and_devices() {
        let uvm = "deviceNodes: [{path: /dev/nvidia-uvm, major: 509}]";
        for (edits, expected) in [
            (uvm.to_owned(), None),
            (format!("{uvm}, mounts: [{{hostPath: /new.so}}]"), None),
            (
                format!("{uvm}, mounts: [{{hostPath: /old.so}}]"),
                Some("/old.so"),
            ),
            (uvm.replace("509", "234"), Some("device number")),
            (String::new(), Some("lacks /dev/nvidia-uvm")),
        ] {
            let text = format!("devices: [{{name: all, containerEdits: {{{edits}}}}}]");
            let major = |path: &Path| (path != Path::new("/old.so")).then_some(509);
            let found = fault(&serde_saphyr::from_str(&text).unwrap(), major);
            assert_eq!(found.is_some(), expected.is_some(), "{edits}");
            assert!(found.iter().zip(expected).all(|(a, b)| a.contains(b)));
        }
    }
}
