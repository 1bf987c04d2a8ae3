//! Builds a job from the command line of `trainyard run`.

use trainyard_proto::v1::{CustomMpiSettings, CustomToolkitSettings, JobSpec};
use trainyard_shared::job::{expansion, storage};

use super::args::RunArgs;
use super::working_dir::WorkingDir;
use super::{interactive, torchrun};
use crate::args::defaults::{self, Key};
use crate::commands::job::create::Applied;
use crate::error::Error;

/// Builds the job without its cluster, and records which flag set each field.
pub(super) fn of(args: &RunArgs, place: &WorkingDir) -> Result<(JobSpec, Applied), Error> {
    if args.job.continues && args.name.is_none() && !args.dry_run {
        return Err(Error::usage(
            "--continue needs the name of the job to continue; pass -n NAME",
        ));
    }
    let logs = match &args.logs {
        Some(logs) => Some(logs.clone()),
        None => defaults::get(Key::Logs)?,
    };
    let mut spec = JobSpec {
        node_count: 1,
        working_directory: place.directory(),
        inherit_environment: args.is_here()?,
        ..JobSpec::default()
    };
    let command = &args.command;
    if args.torchrun {
        let (mut settings, arguments) = torchrun::settings(command)?;
        settings.command_line_args = quoted(arguments, &mut spec);
        spec.torchrun_settings = Some(Box::new(settings));
    } else {
        let command_line = match whole_line(command) {
            Some(line) => line,
            None => quoted(command, &mut spec),
        };
        if let Some(process_count) = args.mpi {
            spec.custom_mpi_settings = Some(CustomMpiSettings {
                command_line,
                process_count,
            });
        } else {
            spec.custom_toolkit_settings = Some(CustomToolkitSettings {
                command_line,
                ..Default::default()
            });
        }
    }
    let mut applied = args.job.add_to(&mut spec, None)?;
    if args.is_interactive() {
        spec.arguments.clear();
        let task = interactive::task(&line(command, &spec));
        spec.custom_toolkit_settings
            .get_or_insert_default()
            .command_line = task;
    }
    applied.given.extend(args.brought.add_to(&mut spec));
    spec.std_out_err_path_prefix = logs.unwrap_or_default();
    if spec.output_storage.is_empty() && !storage::has_default_output(&spec) {
        storage::DEFAULT.clone_into(&mut spec.output_storage);
    }
    applied.flag("workingDirectory", "--directory");
    applied.flag("stdOutErrPathPrefix", "--logs");
    applied.flag("torchrunSettings", "--torchrun");
    if let Some(cluster) = &args.cluster {
        applied.flag("cluster", format!("--cluster {cluster}"));
    }
    Ok((spec, applied))
}

/// The command as a bash command line for this job.
pub(super) fn line(words: &[String], spec: &JobSpec) -> String {
    whole_line(words).unwrap_or_else(|| expansion::line(words, spec))
}

/// A single word with spaces is already a command line, and no words start a shell.
fn whole_line(words: &[String]) -> Option<String> {
    match words {
        [] => Some("bash".to_owned()),
        [only] => only.contains(char::is_whitespace).then(|| only.clone()),
        _ => None,
    }
}

/// The words as a command line. If they refer to variables, they become the job's `arguments`
/// instead, and the line is empty.
fn quoted(words: &[String], spec: &mut JobSpec) -> String {
    if words.iter().any(|word| expansion::has_variable(word)) {
        spec.arguments = words.to_vec();
        return String::new();
    }
    expansion::line(words, spec)
}

#[cfg(test)]
mod tests {
    use trainyard_shared::file::{self, Format};
    use trainyard_shared::text::json;

    use super::*;
    use crate::commands::run::testing::parsed;

    fn made(words: &[&str]) -> JobSpec {
        let place = WorkingDir::Given("/srv/project".into());
        of(&parsed(words), &place).unwrap().0
    }

    #[test]
    fn the_printed_job_file_describes_the_same_job() {
        for words in [
            &["--gpus", "1", "--", "python", "train.py", "--name", "it's"][..],
            &[
                "--nodes",
                "2",
                "--torchrun",
                "--",
                "python",
                "train.py",
                "--lr",
                "0.1",
            ],
            &[
                "-N", "2", "--mpi", "--image", "torch:2", "python", "-c", "print(1)",
            ],
            &[
                "--torchrun",
                "--setup",
                "uv sync",
                "python",
                "-O",
                "-m",
                "pkg",
            ],
            &["-N", "2", "--each-node", "--memory", "512M", "id"],
            &[
                "--max-wall-clock-time",
                "PT1H",
                "--env",
                "A=$5",
                "--",
                "nvidia-smi | head",
            ],
        ] {
            let spec = made(words);
            let shown = trainyard_shared::text::yaml::to_string(&json::to_json(&spec));
            let read = file::job_file("job.yaml", &shown, Format::Yaml).unwrap();
            assert_eq!(read.message, spec, "{shown}");
            assert_eq!(read.warnings, [], "{shown}");
        }
    }

    #[test]
    fn words_reach_the_program_as_they_were_typed() {
        let command = |words: &[&str]| {
            let spec = made(words);
            spec.custom_toolkit_settings.unwrap().command_line
        };
        assert_eq!(
            command(&["echo", "a b", "$HOME", "x=1"]),
            "echo 'a b' '$HOME' x=1"
        );
        assert_eq!(command(&["echo $HOME | wc"]), "echo $HOME | wc");
        assert_eq!(command(&["--gpus", "1", "ls", "--all"]), "ls --all");
    }

    #[test]
    fn flags_set_resources_limits_and_the_launcher() {
        let flags =
            "-N 2 --each-node --gpus H100:2 --cpus 4 --memory 16G --time 90 --priority high id";
        let spec = made(&flags.split(' ').collect::<Vec<_>>());
        let part = spec.resources_per_node.unwrap();
        assert_eq!((part.gpus, part.cpus, part.memory_gb), (Some(2), 4, 16));
        assert_eq!(
            spec.scheduling_priority().as_str_name(),
            "SCHEDULING_PRIORITY_HIGH"
        );
        assert_eq!(spec.node_selector.unwrap().gpu_models, ["H100"]);
        let limit = spec.constraints.unwrap().max_wall_clock_time.unwrap();
        assert_eq!(limit.seconds, 90 * 60);
        assert!(spec.custom_toolkit_settings.unwrap().each_node);
        let cpu_only = made(&["--cpus", "2", "id"]).resources_per_node.unwrap();
        assert_eq!(cpu_only.gpus, Some(0));
    }
}
