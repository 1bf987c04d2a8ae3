//! Recognises a job that waits for its user, by the programs that it runs.

use std::collections::BTreeMap;

use crate::os::processes::Process;

/// Starts of the names of notebook servers and editors.
const NOTEBOOKS: [&str; 5] = ["jupyter", "notebook", "marimo", "code-server", "rserver"];
/// Servers that mark an interactive job, but may also run beside training.
const SERVERS: [&str; 3] = ["sshd", "tensorboard", "ttyd"];

/// The [`program`] of each Python process, by its ID and start time.
#[derive(Debug, Default)]
pub(super) struct Programs(BTreeMap<(i32, u64), String>);

impl Programs {
    /// `has_session`: a command of `job exec` runs. Blocks.
    pub(super) fn is_interactive(
        &mut self,
        processes: &[Process],
        has_session: bool,
        has_steps: bool,
    ) -> bool {
        let programs = self.of(processes);
        let runs = |names: &[&str]| {
            programs
                .iter()
                .any(|program| names.iter().any(|name| program.starts_with(name)))
        };
        // A user may open a shell in a training job to inspect its hang.
        runs(&NOTEBOOKS) || !has_steps && (has_session || runs(&SERVERS))
    }

    /// Reads each command line only once, because reading it can block while a thread of the
    /// process hangs.
    fn of(&mut self, processes: &[Process]) -> Vec<String> {
        let mut known = std::mem::take(&mut self.0);
        let name = |process: &Process| {
            let (name, key) = (process.name.as_str(), (process.pid, process.start));
            let is_python = name.starts_with("python");
            let found = is_python.then(|| known.remove(&key).or_else(|| program(process)));
            let Some(found) = found.flatten() else {
                return name.to_owned();
            };
            self.0.insert(key, found.clone());
            found
        };
        processes.iter().map(name).collect()
    }
}

/// The name of a Python process, or of the module or installed program that it runs, as in
/// `python -m jupyterlab`. `None`: not known yet.
fn program(process: &Process) -> Option<String> {
    // A process that waits for storage may hold the lock that reading its memory needs.
    if process.state == 'D' {
        return None;
    }
    let line = trainyard_runtime::proc::text(format_args!("{}/cmdline", process.pid)).ok();
    let line = line.filter(|line| !line.is_empty())?;
    let first = line.split('\0').skip(1).find(|word| !word.starts_with('-'));
    let first = first.filter(|word| !word.ends_with(".py"));
    let program = first.and_then(|word| word.rsplit('/').next());
    Some(program.unwrap_or(process.name.as_str()).to_owned())
}
