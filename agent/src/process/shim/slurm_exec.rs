//! The last steps of a Slurm task's first process: it waits for its output files, opens its input,
//! and executes the program.
//!
//! All of this may hang on the user's file systems, so the shim does not wait for it. It learns of
//! a failure when the process has exited.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::{AccessFlags, access, execve};
use trainyard_shared::job::mask::Mask;
use trainyard_shared::job::secret_values::in_environment;
use trainyard_shared::text::escape;
use trainyard_shared::text::file::script_problem;

use super::exit::{ExitReason, ExitRecord};
use super::limits;
use super::protocol::{SlurmTask, StreamFiles, TaskSpec};
use crate::isolation::paths::{AsUser, UserPath};

/// What the relay reports when the output files are open. Anything else is the reason why they are
/// not.
pub(super) const OPENED: &str = "+";
/// Where programs are looked up without a `PATH`.
const DEFAULT_PATH: &[u8] = b"/usr/local/bin:/usr/bin:/bin";

/// Returns only if the program cannot be executed, with the exit status. `enter` makes the process
/// the user's.
pub(super) fn run(
    spec: &TaskSpec,
    task: &SlurmTask,
    opened: Option<&File>,
    mut late: &File,
    enter: impl FnOnce() -> Result<(), String>,
) -> i32 {
    let ready = opened.map_or(Ok(()), wait_for_files);
    let entered = ready.and_then(|()| enter());
    let (code, message) = match entered.and_then(|()| with_mpi(task, environment(spec, task))) {
        Ok(mut environment) => {
            if !task.warning.is_empty() {
                let line = format!("trainyard: warning: {}\n", escape::line(&task.warning));
                let _ = nix::unistd::write(io::stderr(), line.as_bytes());
            }
            environment.retain(|entry| !limits::apply_variable(entry));
            super::nccl::yield_to_files(spec, &mut environment, Vec::as_slice);
            let (error, file) = execute(&task.argv, &environment);
            let program = String::from_utf8_lossy(task.argv.first().map_or(&[], Vec::as_slice));
            let place = spec.container.map_or("", |_| " in the container");
            let cause = script_cause(error, Path::new(OsStr::from_bytes(&file)));
            let cause = cause
                .map(|cause| format!(": the script {cause}"))
                .unwrap_or_default();
            let message = format!("cannot run {program}{place}: {}{cause}", error.desc());
            (error as i32, message)
        }
        Err(message) => (1, message),
    };
    let _ = late.write_all(message.as_bytes());
    if task.is_script {
        let _ = writeln!(io::stderr(), "trainyard: error: {message}");
    }
    code
}

/// Makes the record that of a task that never ran, if its first process has reported so.
pub(super) fn note_failure(late: Option<File>, record: &mut ExitRecord) {
    let mut message = Vec::new();
    // The pipe does not block, and an error leaves what was read.
    let _ = late.map(|mut late| late.read_to_end(&mut message));
    if !message.is_empty() && record.reason == ExitReason::Exited {
        record.reason = ExitReason::NotStarted;
        record.message = String::from_utf8_lossy(&message).into_owned();
    }
}

/// Hides the credentials of the task's environment, which only the job's first node knows.
pub(super) fn mask(spec: &TaskSpec, record: &mut ExitRecord) {
    let failure = (record.reason == ExitReason::NotStarted).then_some(&mut record.message);
    for message in failure.into_iter().chain(&mut record.share_error) {
        let environment = spec.slurm.iter().flat_map(|task| &task.environment);
        *message = Mask::from_iter(in_environment(environment))
            .text(message)
            .into_owned();
    }
}

fn wait_for_files(mut opened: &File) -> Result<(), String> {
    let mut answer = String::new();
    let _ = opened.read_to_string(&mut answer);
    match answer.as_str() {
        OPENED => Ok(()),
        "" => Err("the process that opens the output files was killed".to_owned()),
        _ => Err(answer),
    }
}

/// The process must be in the job's sandbox.
pub(super) fn open_stdin(spec: &TaskSpec, files: &StreamFiles) -> Result<(), String> {
    let Some(path) = &files.stdin else {
        return Ok(());
    };
    let directory = UserPath::from(OsStr::from_bytes(&files.directory));
    let opened = AsUser::during(&spec.user, |user| {
        let file = user.open_file(&user.open_directory(&directory)?, path, OFlag::O_RDONLY)?;
        Ok(nix::unistd::dup2_stdin(file)?)
    });
    let path = directory.join(path.clone());
    opened.map_err(|error| format!("cannot open the input file {path}: {error}"))
}

/// The complete environment. The process is the user's by now.
fn environment(spec: &TaskSpec, task: &SlurmTask) -> Vec<Vec<u8>> {
    let mut own = spec.env.clone();
    if own.contains_key("SLURM_JOB_ID") {
        own.insert("SLURM_TASK_PID".to_owned(), std::process::id().to_string());
    }
    if let (Some(wanted), Some(fallback)) =
        (value(&task.environment, "TMPDIR="), &task.fallback_temp)
        && !is_usable(Path::new(OsStr::from_bytes(wanted)))
    {
        let fallback = fallback.to_string_lossy().into_owned();
        own.entry("TMPDIR".to_owned()).or_insert(fallback);
    }
    let is_replaced = |entry: &[u8]| {
        let name = entry.split(|byte| *byte == b'=').next().unwrap_or_default();
        str::from_utf8(name).is_ok_and(|name| own.contains_key(name))
    };
    let given = task.environment.iter().filter(|it| !is_replaced(it));
    let added = own.iter().map(|(name, value)| format!("{name}={value}"));
    given
        .cloned()
        .chain(added.map(String::into_bytes))
        .collect()
}

fn with_mpi(task: &SlurmTask, mut environment: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, String> {
    if let Some(mpi) = &task.mpi {
        mpi.apply(&task.argv, &mut environment)?;
    }
    Ok(environment)
}

fn is_usable(directory: &Path) -> bool {
    std::fs::create_dir_all(directory).is_ok() && access(directory, AccessFlags::W_OK).is_ok()
}

fn value<'e>(environment: &'e [Vec<u8>], prefix: &str) -> Option<&'e [u8]> {
    let mut entries = environment.iter();
    entries.find_map(|entry| entry.strip_prefix(prefix.as_bytes()))
}

/// What is wrong with a script that exists, where the kernel's error is misleading. The process is
/// the user's by now.
fn script_cause(error: Errno, file: &Path) -> Option<&'static str> {
    if !matches!(error, Errno::ENOENT | Errno::ENOEXEC) || !file.is_file() {
        return None;
    }
    let mut start = Vec::new();
    File::open(file)
        .ok()?
        .take(512)
        .read_to_end(&mut start)
        .ok()?;
    let other = if start.starts_with(b"#!") {
        "names an interpreter in its first line that cannot run here"
    } else {
        "must start with #! and an interpreter, such as #!/bin/bash"
    };
    script_problem(&start).or((!start.contains(&0)).then_some(other))
}

/// Like `execvpe`, but with the task's `PATH` and then the working directory, and never through a
/// shell. Returns the error and its file.
fn execute(argv: &[Vec<u8>], environment: &[Vec<u8>]) -> (Errno, Vec<u8>) {
    let words = |words: &[Vec<u8>]| -> Option<Vec<CString>> {
        let words = words.iter().map(|word| CString::new(word.as_slice()).ok());
        words.collect()
    };
    let (Some(program), Some(argv), Some(env)) = (argv.first(), words(argv), words(environment))
    else {
        return (Errno::EINVAL, Vec::new());
    };
    let try_path = |path: &[u8]| match CString::new(path).map(|it| execve(&it, &argv, &env)) {
        Ok(Err(error)) => error,
        Err(_) => Errno::EINVAL,
    };
    if program.is_empty() || program.contains(&b'/') {
        return (try_path(program), program.clone());
    }
    let path = value(environment, "PATH=").unwrap_or(DEFAULT_PATH);
    let directories = path.split(|byte| *byte == b':').filter(|it| !it.is_empty());
    let mut result = (Errno::ENOENT, Vec::new());
    for directory in directories.chain([&b"."[..]]) {
        let candidate = [directory, b"/", program].concat();
        let error = try_path(&candidate);
        // A directory that the user may not enter also gives EACCES.
        if result.0 == Errno::ENOENT && Path::new(OsStr::from_bytes(&candidate)).is_file() {
            result = (error, candidate);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_exists_is_not_just_reported_as_missing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let cause = |text: &str| {
            std::fs::write(&file, text).unwrap();
            script_cause(Errno::ENOENT, file.path())
        };
        assert!(cause("#!/bin/sh\r\n").unwrap().contains("CR LF"));
        assert!(
            cause("#!/no/sh\n")
                .unwrap()
                .contains("names an interpreter")
        );
        assert_eq!(cause("\x7fELF\0\r\n"), None);
    }
}
