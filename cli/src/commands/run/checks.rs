//! Finds mistakes in the command of `trainyard run` before the job is queued. A command that cannot
//! work is an error. If the nodes might have what this machine lacks, the result is a warning.

use std::io::Seek;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::expansion;
use trainyard_shared::job::hardware::takes_whole_nodes;
use trainyard_shared::job::programs::is_script;
use trainyard_shared::text::duration;

use super::args::RunArgs;
use super::python::{Python, Target, is_python};
use super::working_dir::WorkingDir;
use crate::error::Error;
use crate::output::text::last_segment;

/// Programs whose misspellings are recognized.
const PROGRAMS: [&str; 4] = ["python", "python3", "torchrun", "nvidia-smi"];
/// Environment variables that exist only in the job, so a command can only mean their values.
const JOB_VARIABLES: [&str; 6] = [
    "TRAINYARD_",
    "AZ_BATCH",
    "NODE_RANK",
    "NNODES",
    "MASTER_ADDR",
    "MASTER_PORT",
];
/// Most entries of a directory that are compared with a missing name.
const MAX_ENTRIES: usize = 10_000;

/// Checks the command, and returns the warnings. `here` is the current directory.
pub(super) fn command(
    args: &RunArgs,
    spec: &JobSpec,
    place: &WorkingDir,
    here: &Path,
) -> Result<Vec<String>, Error> {
    let words = words(&args.command);
    let Some(program) = words.first() else {
        return Ok(Vec::new());
    };
    if program.starts_with(['-', '–', '—']) && !args.torchrun {
        return Err(Error::usage(format!(
            "the command starts with {program}, which looks like a flag; write flags with plain hyphens, and before `--`"
        )));
    }
    // Bash would take the word after the assignments for the program.
    let mut rest = words
        .iter()
        .skip_while(|word| word.contains('=') && !word.starts_with('-'));
    if program.contains('=')
        && !program.starts_with('-')
        && rest.next().is_some_and(|word| word.starts_with('-'))
    {
        let name = program.split('=').next().unwrap_or_default();
        return Err(Error::usage(format!(
            "{name}=... stands between the flags; repeat the flag for each value, as in --env A=1 --env {name}=VALUE"
        )));
    }
    if args.streams.tty && duration::parse_slurm(program).is_ok() {
        return Err(Error::usage(format!(
            "-t allocates a terminal; for a time limit, pass --time {program}"
        )));
    }
    if let Some(problem) = unexpanded_variable(&args.command) {
        return Err(Error::usage(problem));
    }
    let mut warnings = Vec::from_iter(misspelt_program(program));
    warnings.extend(misplaced_gpus(&words, spec));
    let Some(script) = script(&words, args.torchrun) else {
        return Ok(warnings);
    };
    let directory = match (&args.brought.context, place) {
        (Some(context), _) => context.as_path(),
        (None, WorkingDir::Given(directory)) => Path::new(directory),
        (None, _) => here,
    };
    let path = directory.join(script);
    // An image, or a directory that this machine does not have, says nothing here.
    let is_relative = Path::new(script).is_relative();
    let in_image = spec.container_settings.is_some() && args.brought.context.is_none();
    let is_known = if is_relative {
        directory.is_dir() && !in_image
    } else {
        path.parent().is_some_and(Path::is_dir) && spec.container_settings.is_none()
    };
    // The job preparation or the earlier job may have created it.
    let may_appear = !args.job.setup.is_empty() || args.job.continues;
    if !is_known || path.try_exists().unwrap_or(true) || may_appear {
        return Ok(warnings);
    }
    let remedy = match similar_file(&path) {
        Some(name) => format!("did you mean {name}?"),
        None => "check the name and the directory".to_owned(),
    };
    let problem = if is_relative {
        let shown: PathBuf = here.join(directory).components().collect();
        format!("there is no {script} in {}; {remedy}", shown.display())
    } else {
        format!("there is no {script} on this machine; {remedy}")
    };
    // The job's own directory holds only what `--context` brings.
    if is_relative && *place == WorkingDir::Own && !args.dry_run {
        return Err(Error::usage(problem));
    }
    warnings.push(problem);
    Ok(warnings)
}

/// The words of the command; of a bash command line, those before its first special character.
fn words(command: &[String]) -> Vec<&str> {
    match command {
        [line] => {
            let is_plain = |word: &&str| !word.contains(|c| "'\"\\;|&<>(){}[]*?~`#".contains(c));
            let first = line.lines().next().unwrap_or_default();
            first.split_whitespace().take_while(is_plain).collect()
        }
        words => words.iter().map(String::as_str).collect(),
    }
}

/// The script that the command starts with, if that is certain.
fn script<'a>(words: &'a [&'a str], torchrun: bool) -> Option<&'a str> {
    let of_python = |words| match Python::parse(words).target {
        Target::Script(script) => Some(script),
        Target::Module(_) | Target::Other => None,
    };
    let is_script = |word: &str| word.ends_with(".sh") || word.ends_with(".sbatch");
    let found = match words {
        [first, rest @ ..] if is_python(first) => of_python(rest),
        _ if torchrun => of_python(words),
        [shell, script, ..]
            if matches!(last_segment(shell), "bash" | "sh") && is_script(script) =>
        {
            Some(*script)
        }
        [first, ..] if first.starts_with("./") => Some(*first),
        _ => None,
    };
    found.filter(|script| !script.contains('$'))
}

fn misplaced_gpus(words: &[&str], spec: &JobSpec) -> Option<String> {
    let has_flag = words
        .iter()
        .any(|it| it.split('=').next() == Some("--gpus"));
    (has_flag && takes_whole_nodes(spec)).then(|| {
        "--gpus is an argument of your command, so the job takes whole nodes; to request fewer GPUs, put --gpus before the command".to_owned()
    })
}

fn misspelt_program(program: &str) -> Option<String> {
    if matches!(program, "srun" | "sbatch") {
        return Some(format!(
            "{program} is a Slurm command; omit it, and pass its options as flags of `trainyard run`"
        ));
    }
    // `python2` and `ipython` exist.
    if program.contains("python") || PROGRAMS.contains(&program) {
        return None;
    }
    let is_near = |known: &&&str| strsim::damerau_levenshtein(known, program) == 1;
    let meant = PROGRAMS.iter().find(is_near)?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let exists = std::env::split_paths(&path).any(|it| it.join(program).exists());
    (!exists)
        .then(|| format!("there is no program {program} on this machine; did you mean {meant}?"))
}

/// Only the variables of [`expansion`] are expanded in separate words.
fn unexpanded_variable(command: &[String]) -> Option<String> {
    if command.len() < 2
        || command
            .iter()
            .any(|word| word.starts_with('-') && word.ends_with('c') && !word.starts_with("--"))
    {
        return None;
    }
    let words = (command.iter().enumerate())
        .filter(|(index, word)| word.contains('$') && !is_script(&command[..*index]));
    let references = words.flat_map(|(_, word)| word.split('$').skip(1));
    let mut names = references.map(|rest| {
        let rest = rest.trim_start_matches('{');
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        rest.split(|c| !is_part(c)).next().unwrap_or_default()
    });
    let is_of_job = |name: &str| JOB_VARIABLES.iter().any(|it| name.starts_with(it));
    let name = names.find(|name| is_of_job(name) && !expansion::is_expanded(name))?;
    Some(format!(
        "${name} would reach the program as text, because only $TRAINYARD_OUTPUT, $TRAINYARD_INPUTS, $TRAINYARD_CONTEXT and $PARAM_ \
         variables are expanded in separate words; to use its value, read it in the program, or \
         quote the whole command as one argument"
    ))
}

fn similar_file(path: &Path) -> Option<String> {
    let missing = path.file_name()?.to_str()?;
    let entries = std::fs::read_dir(path.parent()?).ok()?.take(MAX_ENTRIES);
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let rated = names.map(|name| (strsim::damerau_levenshtein(&name, missing), name));
    rated
        .min()
        .filter(|(edits, _)| *edits <= 3)
        .map(|(_, name)| name)
}

/// Warns if a pipe or file at stdin has data, which only `-i` passes to the job. Reads nothing: the
/// data may be meant for a calling script.
pub(super) fn unread_input() -> Option<String> {
    let mut stdin = std::fs::File::from(std::io::stdin().as_fd().try_clone_to_owned().ok()?);
    let metadata = stdin.metadata().ok()?;
    let has_data = if metadata.is_file() {
        stdin.stream_position().ok()? < metadata.len()
    } else if metadata.file_type().is_fifo() {
        let mut watched = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
        poll(&mut watched, PollTimeout::ZERO).ok()?;
        watched[0].revents()?.contains(PollFlags::POLLIN)
    } else {
        false
    };
    has_data.then(|| {
        "stdin has data that the job does not receive; use `trainyard run -i` to pass it to the command".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::run::testing::parsed;

    /// The error, or the warnings.
    fn checked(words: &[&str]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("train.py"), "").unwrap();
        let args = parsed(words);
        let place = WorkingDir::of(&args.command, dir.path());
        let found = command(&args, &JobSpec::default(), &place, dir.path());
        found.map(|it| it.join("\n")).map_err(|it| it.to_string())
    }

    #[test]
    fn commands_that_cannot_work_are_refused() {
        for (words, advice) in [
            (&["python", "-u", "trian.py"][..], "did you mean train.py?"),
            (&["python trian.py | tee log"], "did you mean train.py?"),
            (&["--torchrun", "trian.py"], "did you mean train.py?"),
            (&["bash", "evaluate.sh"], "there is no evaluate.sh"),
            (&["--", "--gpus", "1", "id"], "before `--`"),
            (&["--env", "A=1", "B=2", "--", "printenv"], "--env B=VALUE"),
            (&["-t", "2:00:00", "id"], "--time 2:00:00"),
            (&["echo", "--rank=${NODE_RANK}"], "$NODE_RANK would reach"),
        ] {
            let error = checked(words).unwrap_err();
            assert!(error.contains(advice), "{words:?}: {error}");
        }
    }

    #[test]
    fn doubtful_commands_get_a_warning_and_others_none() {
        for (words, advice) in [
            (&["pyhton", "train.py"][..], "did you mean python?"),
            (&["python", "train.py", "--gpus", "1"], "takes whole nodes"),
            (
                &["--dry-run", "python", "trian.py"],
                "did you mean train.py?",
            ),
        ] {
            assert!(checked(words).unwrap().contains(advice), "{words:?}");
        }
        for words in [
            &["python", "train.py", "other.py"][..],
            &["python", "-m", "pip", "list"],
            &["cd /srv && python x.py"],
            &["python /no/such/directory/x.py"],
            &["python $SCRIPT"],
            &["A=1", "git", "log", "--", "file"],
            &["bash", "-c", "echo $NODE_RANK"],
            &["trainyard-run", "node-2", "echo $NODE_RANK"],
            &["--setup", "git clone URL .", "python", "x.py"],
        ] {
            assert_eq!(checked(words).as_deref(), Ok(""), "{words:?}");
        }
    }
}
