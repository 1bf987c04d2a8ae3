//! What a container gets in addition to its job's directories and GPUs: the site's mounts and
//! devices, and options for NVIDIA's toolkit.

use std::fs;
use std::path::Path;

use crate::config::ContainerMount;
use crate::layout::environment::Environment;

/// The site's settings for NCCL.
const NCCL_CONF: &str = "/etc/nccl.conf";
/// Devices without which NCCL cannot use NVLink between hosts.
const IMEX_CHANNELS: &str = "/dev/nvidia-caps-imex-channels";
/// The variable that selects GPUs.
pub(super) const VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
/// The variable that selects the parts of the driver.
pub(super) const CAPABILITIES: &str = "NVIDIA_DRIVER_CAPABILITIES";
/// The environment variables that NVIDIA's toolkit gets from a job, with the words that each may
/// list. None of them selects a device.
const PASSED: [(&str, &[&str]); 2] = [
    (
        CAPABILITIES,
        &[
            "all", "compat32", "compute", "display", "graphics", "ngx", "utility", "video",
        ],
    ),
    (
        "NVIDIA_DISABLE_REQUIRE",
        &["0", "1", "false", "true", "False", "True", "FALSE", "TRUE"],
    ),
];
/// The variables with which NVIDIA's toolkit selects devices. A job cannot set them.
const WITHHELD: [&str; 4] = [
    VISIBLE_DEVICES,
    "NVIDIA_IMEX_CHANNELS",
    "NVIDIA_MIG_CONFIG_DEVICES",
    "NVIDIA_MIG_MONITOR_DEVICES",
];

/// Additions to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extras {
    /// Files and directories that the administrator chose.
    pub mounts: Vec<ContainerMount>,
    /// Device files, or directories of them. apptainer and enroot show all of the host's devices
    /// anyway.
    pub devices: Vec<String>,
    /// Environment variables for NVIDIA's toolkit.
    pub variables: Environment,
    /// The UUIDs of the job's GPUs if it has MIG instances, which NVIDIA's hooks pass only by name.
    pub mig_uuids: Vec<String>,
}

impl Extras {
    /// The site's additions, with what the host has now and what the job's `environment` asks of
    /// the toolkit.
    ///
    /// # Errors
    /// A variable has a value that the toolkit does not know.
    pub(crate) fn for_job(&self, environment: &Environment, gpus: bool) -> Result<Self, String> {
        let mut extras = self.clone();
        if Path::new(NCCL_CONF).is_file() && self.mounts.iter().all(|it| it.target != NCCL_CONF) {
            extras.mounts.push(ContainerMount {
                source: NCCL_CONF.to_owned(),
                target: NCCL_CONF.to_owned(),
                read_only: true,
            });
        }
        if !gpus {
            return Ok(extras);
        }
        // Runtimes refuse an empty directory. A site that names channels gives containers only
        // those.
        let has_channels = fs::read_dir(IMEX_CHANNELS).is_ok_and(|mut all| all.next().is_some());
        if has_channels && !self.devices.iter().any(|it| it.starts_with(IMEX_CHANNELS)) {
            extras.devices.push(IMEX_CHANNELS.to_owned());
        }
        for (name, _) in PASSED {
            if let Some(value) = environment.get(name).filter(|value| !value.is_empty()) {
                extras
                    .variables
                    .insert(name.to_owned(), checked(name, value)?);
            }
        }
        Ok(extras)
    }
}

/// The value of one of the variables [`PASSED`], as the toolkit takes it.
pub(super) fn checked(name: &str, value: &str) -> Result<String, String> {
    let known = PASSED.iter().find(|(other, _)| *other == name);
    let (words, value) = (known.map_or(&[][..], |it| it.1), value.replace(' ', ""));
    if !value.split(',').all(|word| words.contains(&word)) {
        let words = words.join(", ");
        return Err(format!("{name} has an unknown value; choose from {words}"));
    }
    Ok(value)
}

/// The variables of a job that have no effect on its container, although NVIDIA's documentation
/// says that they do.
pub(crate) fn withheld(environment: &Environment) -> impl Iterator<Item = &'static str> {
    let names = WITHHELD.into_iter();
    names.filter(|name| environment.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_toolkit_gets_no_variable_that_selects_devices() {
        let passed = |capabilities: &str, gpus| {
            let all = WITHHELD.map(|name| (name, "all")).into_iter();
            let all = all.chain([("NVIDIA_DRIVER_CAPABILITIES", capabilities)]);
            let all: Environment = all.map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
            let extras = Extras::default().for_job(&all, gpus)?;
            Ok::<Vec<String>, String>(extras.variables.into_values().collect())
        };
        assert_eq!(passed("compute, video", true).unwrap(), ["compute,video"]);
        assert!(passed("video", false).unwrap().is_empty());
        let error = passed("video --device=1", true).unwrap_err();
        assert!(error.starts_with("NVIDIA_DRIVER_CAPABILITIES has an unknown"));
    }
}
