//! Adds what a job takes from its user to the node's variables: the submitter's environment, or
//! else the account's login `PATH`.

use std::path::Path;

use ring::digest::{SHA256, digest};
use trainyard_proto::v1::JobSpec;

use super::conflicts::contradicts;
use super::environment::{Environment, expand};
use super::facts::NodeFacts;

/// These describe the job's account and directories, which may differ from the submitter's.
const OF_THE_JOB: [&str; 4] = ["HOME", "LOGNAME", "TMPDIR", "USER"];
/// These lead to the submitter's tmux server, whose sessions would run outside the job.
pub(crate) const OF_TMUX: [&str; 3] = ["TMUX", "TMUX_PANE", "TMUX_TMPDIR"];
/// The variable with a short hash of each `NAME=VALUE` that was added as a default.
pub(crate) const MARKS: &str = "TRAINYARD_DEFAULTS";
/// Starts of the names of the node's variables that replace given ones.
pub(crate) const FIXED: [&str; 4] = [
    "AZ_BATCH",
    "CUDA_DEVICE_ORDER",
    "CUDA_VISIBLE_DEVICES",
    "TRAINYARD_",
];

pub(crate) fn mark(entry: &[u8]) -> String {
    hex::encode(&digest(&SHA256, entry).as_ref()[..4])
}

/// The submitter's variables that the job gets.
pub(crate) fn inherited(spec: &JobSpec) -> impl Iterator<Item = (&str, &str)> {
    let entries = spec.caller_environment.iter();
    let marks = entries.clone().find_map(|entry| entry.strip_prefix(MARKS));
    entries
        .filter(move |entry| marks.is_none_or(|marks| !marks.contains(&mark(entry.as_bytes()))))
        .filter_map(|entry| entry.split_once('='))
        .filter(|(name, _)| !OF_TMUX.contains(name))
        .filter(|(name, _)| {
            !OF_THE_JOB.contains(name) && !FIXED.iter().any(|start| name.starts_with(start))
        })
}

/// As with `srun`, the submitter's values replace the node's defaults, but not an image's.
pub(super) fn add(environment: &mut Environment, spec: &JobSpec, facts: &NodeFacts) {
    environment.retain(|name, _| {
        facts.site.environment.contains_key(name)
            || !spec
                .caller_environment
                .iter()
                .any(|entry| contradicts(entry.as_bytes(), name))
    });
    for (name, value) in inherited(spec) {
        if facts.image.is_none() || !environment.contains_key(name) {
            environment.insert(name.to_owned(), value.to_owned());
        }
    }
    // The copies of a project's programs come before their originals.
    if let Some(context) = spec.context.as_ref().filter(|_| spec.inherit_environment) {
        let copy = expand(&spec.working_directory, environment);
        let path = environment.entry("PATH".to_owned()).or_default();
        let with_copy = |entry: &str| match Path::new(entry).strip_prefix(&context.directory) {
            Ok(rest) if rest.is_relative() => format!("{copy}/{}:{entry}", rest.display()),
            _ => entry.to_owned(),
        };
        *path = Vec::from_iter(path.split(':').map(with_copy)).join(":");
    }
    if let Some(login) = &facts.site.login_path {
        // Profiles skip this directory until it exists, and the job preparation may create it.
        let local = environment
            .get("HOME")
            .map(|home| format!("{home}/.local/bin"));
        let path = environment.entry("PATH".to_owned()).or_default();
        for directory in login.split(':').chain(local.as_deref()) {
            if directory.starts_with('/') && !path.split(':').any(|known| known == directory) {
                path.extend([":", directory]);
            }
        }
    }
}
