//! Recognises a Slurm job that holds its nodes for a user, so that its silence is no stall.

use trainyard_proto::v1::{CustomToolkitSettings, JobSpec};
use trainyard_shared::job::stall;

use super::attempt::Steps;
use crate::launch::slurm::settings_of;

impl Steps {
    /// Whether the script only sleeps, or the job is an allocation with a terminal or between two steps.
    pub(super) fn waits_for_user(&self) -> bool {
        let assignment = self.0.context.assignment();
        match settings_of(&assignment) {
            Some(settings) if settings.allocation => {
                self.0.parts.has_terminal()
                    || assignment.node_index == 0 && self.0.running().is_empty()
            }
            Some(settings) => is_placeholder(&settings.script),
            None => false,
        }
    }
}

/// Whether the script has one command, which would make any other job a placeholder.
fn is_placeholder(script: &[u8]) -> bool {
    let script = String::from_utf8_lossy(script);
    let mut commands = script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let (Some(command), None) = (commands.next(), commands.next()) else {
        return false;
    };
    stall::is_interactive(&JobSpec {
        custom_toolkit_settings: Some(CustomToolkitSettings {
            command_line: command.trim_start_matches("srun ").to_owned(),
            ..CustomToolkitSettings::default()
        }),
        ..JobSpec::default()
    })
}

#[cfg(test)]
mod tests {
    use super::is_placeholder;

    #[test]
    fn a_script_that_only_sleeps_is_a_placeholder() {
        assert!(is_placeholder(
            b"#!/bin/sh\n#SBATCH -G1\n\nsleep infinity\n"
        ));
        assert!(is_placeholder(b"#!/bin/sh\nsrun sleep 8h"));
        assert!(!is_placeholder(b"#!/bin/sh\nsleep 5\ntrain\n") && !is_placeholder(b""));
    }
}
