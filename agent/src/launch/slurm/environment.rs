//! Combines the environment of a submitter, or of a caller of `srun`, with the variables of the job
//! and the node.
//!
//! The given entries are bytes and are never expanded. Some variables of the node replace them, and
//! others are only defaults. A default that is inherited would be wrong on another node or in
//! another job, so [`MARKS`] records which entries were defaults.

use std::collections::BTreeSet;

use super::variables::{NEVER_INHERITED, Variables};
use super::{Job, settings_of};
use crate::layout::caller::{FIXED, MARKS, OF_TMUX, mark};
use crate::layout::conflicts::contradicts;
use crate::layout::environment::Environment;
use crate::os::driver_libraries::LIBRARY_PATH;
use crate::process::shim::SlurmTask;

/// The variable with the directory of the Slurm commands, for login shells that reset `PATH`.
const COMMANDS: &str = "TRAINYARD_SLURM_BIN";
/// What a login sets. A complete environment gets none of these except `PATH`.
const LOGIN: [&str; 5] = ["HOME", "LANG", "LOGNAME", "SHELL", "USER"];
/// What other toolkits get and Slurm does not set. Without the last four, MPICH and Intel MPI
/// launch through `srun`, which gives their ranks the script's environment.
const OMITTED: [&str; 6] = [
    "OMP_NUM_THREADS",
    "PYTHONUNBUFFERED",
    "HYDRA_LAUNCHER",
    "HYDRA_LAUNCHER_EXEC",
    "I_MPI_HYDRA_BOOTSTRAP",
    "I_MPI_HYDRA_BOOTSTRAP_EXEC",
];

/// The environment of a login in the job, which has no secrets of the submitter.
pub(super) fn without_submitter(job: &Job<'_>, variables: Variables) -> Environment {
    let Variables { fixed, defaults } = with_node(job, variables, true);
    defaults.into_iter().chain(fixed).collect()
}

/// A task with its environment and umask, and the variables that take precedence over that
/// environment.
pub(super) fn compose<'e>(
    job: &Job<'_>,
    given: impl Iterator<Item = &'e [u8]>,
    is_login: bool,
    variables: Variables,
) -> (SlurmTask, Environment) {
    let mut given: Vec<&[u8]> = given.collect();
    let Variables {
        mut fixed,
        mut defaults,
    } = with_node(job, variables, is_login || given.is_empty());
    let text = |name| value(&given, name).and_then(|it| str::from_utf8(it).ok());
    let umask = text("SLURM_UMASK").and_then(|it| u32::from_str_radix(it, 8).ok());
    let marks: BTreeSet<&str> = text(MARKS).unwrap_or_default().split(',').collect();
    // On another node or in another job these would be second copies, and each `ssh` in them would
    // take the other for the host's.
    let inherited = [
        text(COMMANDS).map(str::to_owned),
        text("AZ_BATCHAI_JOB_TEMP").map(|scratch| format!("{scratch}/bin")),
    ];
    let is_stale = |entry: &[u8]| {
        let starts = |start: &&str| entry.starts_with(start.as_bytes());
        let is_default = is_of_node(entry) && marks.contains(mark(entry).as_str());
        let is_of_tmux = OF_TMUX.iter().any(|name| value(&[entry], name).is_some());
        is_default || is_of_tmux || NEVER_INHERITED.iter().any(starts)
    };
    given.retain(|entry| !is_stale(entry));

    let fallback_temp = defaults.get("TMPDIR").map(Into::into);
    let default_path = defaults.remove("PATH").unwrap_or_default();
    let path = value(&given, "PATH").unwrap_or(default_path.as_bytes());
    let path = [b"PATH=", &*with_programs(job, path, &inherited)].concat();
    given.retain(|entry| !entry.starts_with(b"PATH="));
    defaults.retain(|name, _| value(&given, name).is_none() && !fixed.contains_key(name));
    defaults.retain(|name, _| {
        job.facts.site.environment.contains_key(name)
            || !given.iter().any(|entry| contradicts(entry, name))
    });
    let added = defaults.iter().map(|(name, it)| format!("{name}={it}"));
    let added: Vec<Vec<u8>> = added.map(String::into_bytes).collect();
    let marked = added.iter().filter(|entry| is_of_node(entry));
    let marks: Vec<String> = marked.map(|entry| mark(entry)).collect();
    fixed.insert(MARKS.to_owned(), marks.join(","));

    let given = given.into_iter().map(|entry| {
        let libraries = value(&[entry], LIBRARY_PATH);
        let suffix = libraries.map(|path| job.layout.library_path_suffix(path));
        [entry, suffix.unwrap_or_default().as_bytes()].concat()
    });
    let task = SlurmTask {
        environment: given.chain([path]).chain(added).collect(),
        umask: umask.map_or(0o022, |umask| umask & 0o777),
        fallback_temp,
        ..SlurmTask::default()
    };
    (task, fixed)
}

/// Adds the node's variables and those of the job's specification.
fn with_node(job: &Job<'_>, mut variables: Variables, is_login: bool) -> Variables {
    let is_slurm = settings_of(job.assignment).is_some();
    let specs = job.assignment.spec.iter();
    let named = specs.flat_map(|spec| {
        let secrets = spec.secrets.iter().map(|it| it.name.as_str());
        secrets.chain(spec.environment_variables.iter().map(|it| it.name.as_str()))
    });
    let named: BTreeSet<&str> = named.collect();
    for (name, value) in job.layout.task_environment(&[]) {
        let is_named = named.contains(name.as_str());
        let is_chosen = is_named || job.facts.site.environment.contains_key(&name);
        let is_omitted = is_slurm && OMITTED.contains(&name.as_str())
            || !is_login && LOGIN.contains(&name.as_str());
        if is_omitted && !is_chosen {
            continue;
        }
        let is_fixed = FIXED.iter().any(|start| name.starts_with(start));
        let into = if is_fixed && !(is_chosen && name.starts_with("TRAINYARD_")) {
            &mut variables.fixed
        } else {
            &mut variables.defaults
        };
        into.entry(name).or_insert(value);
    }
    if let Some(commands) = commands(job) {
        if let Some(path) = variables.defaults.get_mut("PATH") {
            *path = format!("{commands}:{path}");
        }
        variables.fixed.insert(COMMANDS.to_owned(), commands);
    }
    variables
}

/// The directory of the Slurm commands.
fn commands(job: &Job<'_>) -> Option<String> {
    let tools = settings_of(job.assignment).and(job.facts.tools.as_ref())?;
    let directory = tools.slurm_bin(job.facts.image.is_some());
    Some(directory.to_string_lossy().into_owned())
}

/// Puts the directories of the Slurm commands and of `trainyard-run` in front of a `PATH` that
/// lacks them, and removes `inherited` ones.
fn with_programs(job: &Job<'_>, path: &[u8], inherited: &[Option<String>]) -> Vec<u8> {
    let layout = job.layout;
    let programs = layout.run_program.as_ref().map(|_| &layout.programs);
    let own = [
        commands(job),
        programs.map(|it| it.to_string_lossy().into_owned()),
    ];
    let is_in =
        |all: &[Option<String>], part: &[u8]| all.iter().flatten().any(|it| it.as_bytes() == part);
    let parts = path
        .split(|byte| *byte == b':')
        .filter(|_| !path.is_empty());
    let kept: Vec<&[u8]> = parts
        .filter(|it| is_in(&own, it) || !is_in(inherited, it))
        .collect();
    let missing = own
        .iter()
        .flatten()
        .map(String::as_bytes)
        .filter(|it| !kept.contains(it));
    missing
        .chain(kept.iter().copied())
        .collect::<Vec<_>>()
        .join(&b':')
}

/// Whether an inherited default is replaced by this node's. A login's variables and the job's
/// options stay.
fn is_of_node(entry: &[u8]) -> bool {
    !entry.starts_with(b"SLURM_") && !LOGIN.iter().any(|name| value(&[entry], name).is_some())
}

fn value<'e>(entries: &[&'e [u8]], name: &str) -> Option<&'e [u8]> {
    let mut entries = entries.iter();
    entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}
