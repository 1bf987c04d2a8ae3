//! The `[[checks]]` tables of `agent.toml`: the administrator's own health checks.

use serde::Deserialize;

/// Conditions that Trainyard finds itself and that no check may have the name of. Those that came
/// later are not among them: a check that has such a name keeps working.
const TAKEN: [&str; 6] = [
    "DiskFull",
    "GpuDriverFails",
    "GpuNotOffered",
    "JobsFail",
    "JobsFailInARow",
    "JobsFailOnGpu",
];

/// Most checks of a host.
const CHECKS_MAX: usize = 32;

/// A [custom health check](docs/admin/faults.md#custom-checks). The node accepts no jobs while it
/// fails.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Check {
    /// Name of the condition that it finds, such as `FabricDown`.
    pub name: String,
    /// Program and arguments. It runs as the agent does; the first line that it prints says what is
    /// wrong.
    pub command: Vec<String>,
    /// Seconds between two runs. Default: 60.
    #[serde(default = "default_interval_s")]
    pub interval_s: u64,
    /// Seconds after which a run is ended and counts as failed. Default: 10.
    #[serde(default = "default_deadline_s")]
    pub deadline_s: u64,
}

fn default_interval_s() -> u64 {
    60
}

fn default_deadline_s() -> u64 {
    10
}

/// What is wrong with the settings, if anything is.
#[must_use]
pub(crate) fn mistake(checks: &[Check]) -> Option<String> {
    if checks.len() > CHECKS_MAX {
        return Some(format!("at most {CHECKS_MAX} checks are allowed"));
    }
    for (index, check) in checks.iter().enumerate() {
        let name = &check.name;
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric()) {
            return Some(format!(
                "the name {name:?} must consist of letters and digits, such as FabricDown"
            ));
        }
        if TAKEN.contains(&name.as_str()) {
            return Some(format!(
                "{name} is a built-in condition of Trainyard; give the check another name"
            ));
        }
        if checks.iter().take(index).any(|other| other.name == *name) {
            return Some(format!("two checks have the name {name}"));
        }
        let program = check.command.first();
        if !program.is_some_and(|program| program.starts_with('/')) {
            return Some(format!(
                "the command of {name} must start with the absolute path of a program"
            ));
        }
        if !(1..=86_400).contains(&check.interval_s) || !(1..=3_600).contains(&check.deadline_s) {
            return Some(format!(
                "{name}: interval_s must be 1 to 86400, and deadline_s 1 to 3600"
            ));
        }
    }
    None
}
