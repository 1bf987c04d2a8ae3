//! Turns the command of `trainyard run --torchrun` into torchrun settings. Pure.

use trainyard_proto::v1::TorchrunSettings;
use trainyard_shared::job::expansion::{has_variable, path};
use trainyard_shared::job::programs::Program;
use trainyard_shared::job::shell::{for_shell, quote};

use super::python::{Python, Target, is_python};
use crate::error::Error;
use crate::output::text::last_segment;

const EXAMPLE: &str = "trainyard run --torchrun -- python train.py --lr 0.1";

/// Accepts `[python] [OPTIONS] SCRIPT ARGS` and `[python] [OPTIONS] -m MODULE ARGS`. Returns
/// `ARGS` separately.
pub(super) fn settings(command: &[String]) -> Result<(TorchrunSettings, &[String]), Error> {
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let (interpreter, rest) = match &words[..] {
        [first, rest @ ..] if is_python(first) => (*first, rest),
        words => ("", words),
    };
    let python = Python::parse(rest);
    let is_line = |name: &str| interpreter.is_empty() && name.contains(char::is_whitespace);
    let (script, module) = match python.target {
        Target::Script(script) if !is_line(script) => (script, ""),
        Target::Module(module) => ("", module),
        Target::Script(_) | Target::Other => {
            return Err(Error::usage(format!(
                "--torchrun needs a script or `-m MODULE`, and its arguments, as separate words, for example: {EXAMPLE}"
            )));
        }
    };
    let name = if module.is_empty() {
        last_segment(script)
    } else {
        module
    };
    if Program::of(name).is_some() || name.ends_with(".sh") {
        return Err(Error::usage(format!(
            "--torchrun starts torchrun itself and needs a Python script, not `{name}`; name only the script ({EXAMPLE}), or use \
             --each-node instead to run this command on every node"
        )));
    }
    if let Some((variable, _)) = script.split_once('=').filter(|(it, _)| !it.contains('/')) {
        return Err(Error::usage(format!(
            "--torchrun needs a Python script, not an assignment; set the environment variable with --env {variable}=VALUE"
        )));
    }
    let options = python.options.iter().map(|word| {
        if has_variable(word) {
            for_shell(&path(word))
        } else {
            quote(word)
        }
    });
    let settings = TorchrunSettings {
        python_script_file_path: path(script),
        python_module: module.to_owned(),
        python_interpreter_path: match interpreter {
            // The node uses whichever of the two it has.
            "python" | "python3" => String::new(),
            other => path(other),
        },
        python_interpreter_args: options.collect::<Vec<_>>().join(" "),
        ..TorchrunSettings::default()
    };
    Ok((settings, &command[command.len() - python.arguments.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(words: &[&str]) -> Result<TorchrunSettings, Error> {
        let words: Vec<String> = words.iter().map(|it| (*it).to_owned()).collect();
        let (mut settings, arguments) = settings(&words)?;
        settings.command_line_args =
            trainyard_shared::job::expansion::line(arguments, &Default::default());
        Ok(settings)
    }

    #[test]
    fn torchrun_takes_a_script_or_a_module() {
        let script = of(&["/opt/bin/python3.12", "train.py", "--name", "two words"]).unwrap();
        assert_eq!(script.python_interpreter_path, "/opt/bin/python3.12");
        assert_eq!(script.python_script_file_path, "train.py");
        assert_eq!(script.command_line_args, "--name 'two words'");
        let bare = of(&["python_train.py", "two words"]).unwrap();
        assert_eq!(bare.python_script_file_path, "python_train.py");
        assert_eq!(bare.command_line_args, "'two words'");
        let module = of(&["python", "-u", "-X", "dev", "-m", "pkg.train", "-m", "1"]).unwrap();
        assert_eq!(module.python_interpreter_args, "-u -X dev");
        assert_eq!(module.python_module, "pkg.train");
        assert_eq!(module.command_line_args, "-m 1");
    }

    #[test]
    fn launchers_and_shell_lines_are_refused() {
        for wrong in [
            &["python"][..],
            &["python", "-m"],
            &["python", "-c", "print(1)"],
            &["python train.py"],
            &["torchrun", "train.py"],
            &["/opt/bin/accelerate", "launch", "train.py"],
            &["python", "-m", "torch.distributed.run", "train.py"],
            &["./train.sh"],
            &["A=1", "python", "train.py"],
            &["--nproc_per_node", "2", "train.py"],
        ] {
            assert!(of(wrong).is_err(), "{wrong:?}");
        }
    }
}
