//! Builds a job from the command line of `trainyard run`. Pure, except for the environment variables that `--env` copies.

use std::path::Path;

use trainyard_proto::v1::{
    ContainerSettings, CustomMpiSettings, CustomToolkitSettings, EnvironmentVariable,
    ImageSourceRegistry, JobSpec, ResourcesPerNode, TorchrunSettings,
};

use super::RunArgs;
use super::working_dir::WorkingDir;
use crate::args::defaults::{self, Key};
use crate::commands::job::create::FieldFlags;
use crate::error::Error;

/// Where logs go unless somebody says otherwise: their node keeps a copy of its own, from which they are read.
const LOGS: &str = "$AZ_BATCHAI_JOB_TEMP_DIR";

/// The job without its cluster, and which flag has given which field.
pub(super) fn of(args: &RunArgs, place: &WorkingDir) -> Result<(JobSpec, FieldFlags), Error> {
    let logs = match &args.logs {
        Some(logs) => Some(logs.clone()),
        None => defaults::get(Key::Logs)?,
    };
    let mut spec = JobSpec {
        node_count: args.nodes,
        working_directory: place.directory(),
        std_out_err_path_prefix: logs.unwrap_or_else(|| LOGS.to_owned()),
        resources_per_node: args.gpus.map(|gpus| ResourcesPerNode {
            gpus: Some(gpus),
            ..ResourcesPerNode::default()
        }),
        container_settings: args.image.clone().map(container),
        environment_variables: variables(&args.variables)?,
        ..JobSpec::default()
    };
    if args.torchrun {
        spec.torchrun_settings = Some(Box::new(torchrun(&args.command)?));
    } else if let Some(process_count) = args.mpi {
        spec.custom_mpi_settings = Some(CustomMpiSettings {
            command_line: line(&args.command),
            process_count,
        });
    } else {
        spec.custom_toolkit_settings = Some(CustomToolkitSettings {
            command_line: line(&args.command),
            each_node: false,
        });
    }
    let mut given = args.options.add_to(&mut spec, None);
    let mut flag = |field: &str, flag: String| given.push((field.to_owned(), flag));
    flag("nodeCount", format!("--nodes {}", args.nodes));
    flag("resourcesPerNode", "--gpus".to_owned());
    flag("containerSettings", "--image".to_owned());
    flag("environmentVariables", "--env".to_owned());
    flag("workingDirectory", "--directory".to_owned());
    flag("stdOutErrPathPrefix", "--logs".to_owned());
    if let Some(cluster) = &args.cluster {
        flag("cluster", format!("--cluster {cluster}"));
    }
    Ok((spec, given))
}

fn container(image: String) -> Box<ContainerSettings> {
    Box::new(ContainerSettings {
        image_source_registry: Some(ImageSourceRegistry {
            image,
            ..ImageSourceRegistry::default()
        }),
        ..ContainerSettings::default()
    })
}

fn variables(given: &[String]) -> Result<Vec<EnvironmentVariable>, Error> {
    let read = |text: &String| {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => match std::env::var(text) {
                Ok(value) => (text.as_str(), value),
                Err(_) => {
                    let message = format!(
                        "--env {text}: this environment variable is not set; set it, or pass {text}=VALUE"
                    );
                    return Err(Error::usage(message));
                }
            },
        };
        Ok(EnvironmentVariable {
            name: name.to_owned(),
            // As it is: job files would put variables in place.
            value: value.replace('$', "\\$"),
        })
    };
    given.iter().map(read).collect()
}

/// A line for bash that means these words. A single one that has spaces is such a line already.
fn line(words: &[String]) -> String {
    match words {
        [only] if only.contains(char::is_whitespace) => only.clone(),
        words => words
            .iter()
            .map(|word| quoted(word))
            .collect::<Vec<_>>()
            .join(" "),
    }
}

/// A word that bash takes as it is.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Takes `python script.py ...` and `script.py ...`.
fn torchrun(words: &[String]) -> Result<TorchrunSettings, Error> {
    let name = |word: &str| {
        let name = Path::new(word).file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    };
    let (interpreter, rest) = match words {
        [first, rest @ ..] if name(first).starts_with("python") => (first.as_str(), rest),
        words => ("", words),
    };
    let (script, arguments) = match rest {
        [script, arguments @ ..]
            if !script.starts_with('-') && !script.contains(char::is_whitespace) =>
        {
            (script, arguments)
        }
        _ => {
            return Err(Error::usage(
                "--torchrun needs a script and its arguments as separate words, for example: trainyard run --torchrun -- python train.py --lr 0.1",
            ));
        }
    };
    let literal = |text: &str| text.replace('$', "\\$");
    Ok(TorchrunSettings {
        python_script_file_path: literal(script),
        python_interpreter_path: match interpreter {
            // Which of the two a node has is its own affair.
            "python" | "python3" => String::new(),
            other => literal(other),
        },
        command_line_args: match arguments {
            [only] => quoted(only),
            arguments => line(arguments),
        },
        ..TorchrunSettings::default()
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use trainyard_shared::file::{self, Format};
    use trainyard_shared::text::json;

    use super::*;
    use crate::commands::{Arguments, Noun};

    fn made(words: &[&str]) -> JobSpec {
        let words = [&["trainyard", "run"], words].concat();
        match Arguments::try_parse_from(words).unwrap().noun {
            Noun::Run(args) => {
                of(&args, &WorkingDir::Given("/srv/project".into()))
                    .unwrap()
                    .0
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_is_printed_is_a_job_file_that_says_the_same() {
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
                "--max-wall-clock-time",
                "PT1H",
                "--env",
                "A=$5",
                "--",
                "nvidia-smi | head",
            ],
        ] {
            let spec = made(words);
            let shown = serde_yaml_ng::to_string(&json::to_json(&spec)).unwrap();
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
    fn torchrun_wants_a_script() {
        let settings = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            torchrun(&words)
        };
        let script = settings(&["/opt/bin/python3.12", "train.py", "--name", "two words"]).unwrap();
        assert_eq!(script.python_interpreter_path, "/opt/bin/python3.12");
        assert_eq!(script.python_script_file_path, "train.py");
        assert_eq!(script.command_line_args, "--name 'two words'");
        let one = settings(&["train.py", "two words"]).unwrap();
        assert_eq!(one.command_line_args, "'two words'");
        for wrong in [
            &["python"][..],
            &["python", "-m", "train"],
            &["python train.py"],
        ] {
            assert!(settings(wrong).is_err(), "{wrong:?}");
        }
    }
}
