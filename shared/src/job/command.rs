//! The command of a job as its user would type it, whatever its toolkit.

use serde_json::Value;
use trainyard_proto::v1::JobSpec;

use super::shell::quote;
use super::toolkit::Toolkit;
use super::words::split;
use crate::text::json::to_json;

/// Starts the command line of `trainyard run -it`. The next word is the user's command.
pub const INTERACTIVE: &str = ": interactive ";

/// The command line, or the script with its arguments. `None`: the job has no toolkit.
#[must_use]
pub fn line(spec: &JobSpec) -> Option<String> {
    if let Some(slurm) = &spec.slurm_settings {
        let arguments = slurm.arguments.iter();
        let arguments = arguments.map(|word| format!(" {}", quote(&String::from_utf8_lossy(word))));
        return Some(slurm.command.clone() + &arguments.collect::<String>());
    }
    let all = to_json(spec);
    let settings = all.get(Toolkit::of(spec).ok()?.key())?;
    let field = |key: &str| settings.get(key).and_then(Value::as_str);
    if let Some(rest) = field("commandLine").and_then(|line| line.strip_prefix(INTERACTIVE)) {
        return split(rest).into_iter().next().map(|word| word.text);
    }
    let program = field("pythonScriptFilePath").or(field("pythonModule"));
    let words = [
        field("commandLine"),
        program.map(|_| field("pythonInterpreterPath").unwrap_or("python")),
        field("pythonInterpreterArgs"),
        field("pythonModule").map(|_| "-m"),
        program.or(field("configFilePath")),
        field("commandLineArgs").or(field("masterCommandLineArgs")),
    ];
    Some(words.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::SlurmSettings;

    use super::*;
    use crate::file::{Format, job_file};

    fn line_of(toolkit: Toolkit, settings: &str) -> String {
        let text = format!("{}: {settings}", toolkit.key());
        line(&job_file("job.yaml", &text, Format::Yaml).unwrap().message).unwrap()
    }

    #[test]
    fn every_toolkit_has_a_command() {
        let slurm = SlurmSettings {
            command: "python a.py".to_owned(),
            arguments: vec![b"--lr".to_vec(), b"1".to_vec()],
            ..SlurmSettings::default()
        };
        let slurm = JobSpec {
            slurm_settings: Some(slurm.into()),
            ..JobSpec::default()
        };
        for toolkit in Toolkit::ALL {
            let script = |key| format!("{{pythonScriptFilePath: a.py, {key}: --lr 1}}");
            let shown = match toolkit {
                Toolkit::Slurm => line(&slurm).unwrap(),
                Toolkit::Custom | Toolkit::CustomMpi => {
                    line_of(toolkit, "{commandLine: python a.py --lr 1}")
                }
                Toolkit::TensorFlow => line_of(toolkit, &script("masterCommandLineArgs")),
                _ => line_of(toolkit, &script("commandLineArgs")),
            };
            assert_eq!(shown, "python a.py --lr 1");
        }
        let module = "{pythonModule: train, commandLineArgs: --lr 1}";
        assert_eq!(line_of(Toolkit::Torchrun, module), "python -m train --lr 1");
        let shell = r#"{commandLine: ": interactive 'bash -l'\nmkfifo pipe"}"#;
        assert_eq!(line_of(Toolkit::Custom, shell), "bash -l");
    }
}
