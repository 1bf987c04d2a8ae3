//! Points a job at its context: changes the paths of scripts and configuration files in the
//! submitted directory to those of their copies.
//! Paths of data and results stay, because the job may mean the original.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use trainyard_proto::v1::{Job, JobSpec};
use trainyard_shared::job::expansion;
use trainyard_shared::job::shell::{for_shell, quote};
use trainyard_shared::job::storage::{IMPORT_HOOK, expanded};

use super::contents::{CONFIGURATIONS, Contents, has_extension, is_source};
use super::words::{self, is_output, key_and_value};

/// The variable with the path of the job's copy.
const CONTEXT: &str = "TRAINYARD_CONTEXT";
const COMMIT: &str = "TRAINYARD_GIT_COMMIT";
const DIRTY: &str = "TRAINYARD_GIT_DIRTY";
pub(super) const PYTHONPATH: &str = "PYTHONPATH";

/// The fields of the job's toolkit that are paths, and those that are shell text.
fn fields(spec: &mut JobSpec) -> (Vec<&mut String>, Vec<&mut String>) {
    macro_rules! toolkits {
        ($($settings:ident: [$($path:ident),*], [$($line:ident),*];)*) => {$(
            if let Some(settings) = &mut spec.$settings {
                return (vec![$(&mut settings.$path),*], vec![$(&mut settings.$line),*]);
            }
        )*};
    }
    toolkits! {
        custom_toolkit_settings: [], [command_line];
        custom_mpi_settings: [], [command_line];
        torchrun_settings: [python_script_file_path], [command_line_args];
        py_torch_settings: [python_script_file_path], [command_line_args];
        horovod_settings: [python_script_file_path], [command_line_args];
        chainer_settings: [python_script_file_path], [command_line_args];
        caffe2_settings: [python_script_file_path], [command_line_args];
        caffe_settings: [python_script_file_path, config_file_path], [command_line_args];
        cntk_settings: [python_script_file_path, config_file_path], [command_line_args];
        tensor_flow_settings: [python_script_file_path],
            [master_command_line_args, worker_command_line_args, parameter_server_command_line_args];
    }
    Default::default()
}

/// A command line that names the same files as the job's toolkit.
pub(super) fn line(spec: &JobSpec) -> String {
    let mut words = Vec::new();
    if spec.custom_toolkit_settings.is_none() && spec.custom_mpi_settings.is_none() {
        words.push("python".to_owned());
    }
    if let Some(torchrun) = &spec.torchrun_settings {
        words.push(torchrun.python_interpreter_args.clone());
        words.extend(
            (!torchrun.python_module.is_empty()).then(|| format!("-m {}", torchrun.python_module)),
        );
    }
    let mut spec = spec.clone();
    expansion::append(&mut spec);
    let (paths, lines) = fields(&mut spec);
    words.extend(paths.into_iter().map(|path| for_shell(path)));
    words.extend(lines.into_iter().map(std::mem::take));
    words.join(" ")
}

pub(super) fn variable<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    let found = spec
        .environment_variables
        .iter()
        .rfind(|variable| variable.name == name);
    found.map(|variable| variable.value.as_str())
}

/// Whether the job gets the import hook. An image has its own environment and `PYTHONPATH`, unless
/// the job replaces them.
pub(super) fn needs_hook(spec: &JobSpec, contents: &Contents) -> bool {
    let is_chosen = [PYTHONPATH, "VIRTUAL_ENV", "CONDA_PREFIX"]
        .iter()
        .any(|name| variable(spec, name).is_some());
    let is_secret = spec.secrets.iter().any(|secret| secret.name == PYTHONPATH);
    contents.has_python()
        && !is_secret
        && (spec.container_settings.is_none() || is_chosen || line(spec).contains("PYTHONPATH=/"))
}

/// Whether this value of `PYTHONPATH` keeps the import hook.
pub(super) fn keeps_hook(value: &str) -> bool {
    value.contains(PYTHONPATH) || value.contains(IMPORT_HOOK)
}

/// Whether the job only reads a script or configuration file. A JSON or YAML file may be the result
/// of an earlier run, which the job must write again in its place, so its flag must say otherwise.
fn is_input(key: &str, path: &Path) -> bool {
    let lower = key.to_lowercase();
    let mut words = lower.split(|c: char| !c.is_alphabetic());
    let is_configuration =
        words.any(|word| matches!(word, "config" | "configuration" | "conf" | "cfg"));
    !is_output(key) && (is_configuration || !has_extension(path, &CONFIGURATIONS))
}

/// Changes the paths in the job's command and variables. Returns the files concerned.
pub(super) fn redirect(
    spec: &mut JobSpec,
    contents: &Contents,
    has_hook: bool,
) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();
    let mut copy_of = |key: &str, value: &str| {
        let path = contents.relative(value).filter(|path| {
            is_input(key, path) && contents.has(path) && is_source(&contents.root.join(path))
        })?;
        let name = path.to_str().filter(|name| !name.contains('$'))?.to_owned();
        files.insert(path);
        Some(name)
    };
    for variable in &mut spec.environment_variables {
        if let Some(name) = copy_of(&variable.name, &variable.value) {
            variable.value = format!("${CONTEXT}/{name}");
        }
    }
    let mut before = String::new();
    for word in &mut spec.arguments {
        let text = word.clone();
        let (key, value) = key_and_value(&before, &text);
        let start = text.strip_suffix(value).unwrap_or_default();
        if has_hook && start == "PYTHONPATH=" && !keeps_hook(value) {
            *word = format!("{start}${CONTEXT}/../{IMPORT_HOOK}:{value}");
        } else if let Some(name) = copy_of(key, value) {
            *word = format!("{start}${CONTEXT}/{name}");
        }
        before = text;
    }
    let (paths, lines) = fields(spec);
    for path in paths {
        if let Some(name) = copy_of("config", path) {
            *path = format!("${CONTEXT}/{name}");
        }
    }
    // A here-document is not shell text, and the line of an interactive job only displays its
    // command.
    for line in lines
        .into_iter()
        .filter(|line| !line.contains("<<") && !line.starts_with(": "))
    {
        let words = words::split(line);
        for (index, word) in words.iter().enumerate().rev() {
            let (key, value) = key_and_value(
                words[..index].last().map_or("", |before| &before.text),
                &word.text,
            );
            let start = word.text.strip_suffix(value).unwrap_or_default();
            if has_hook && line[word.span.clone()].starts_with("PYTHONPATH=") && !keeps_hook(value)
            {
                line.insert_str(
                    word.span.start + start.len(),
                    &format!("\"${CONTEXT}\"/../{IMPORT_HOOK}:"),
                );
            } else if (start.is_empty() || quote(start) == start)
                && let Some(name) = copy_of(key, value)
            {
                line.replace_range(
                    word.span.clone(),
                    &format!("{start}\"${CONTEXT}\"/{}", quote(&name)),
                );
            }
        }
    }
    files
}

/// The commit that the job's context was taken from, for `job show`. Empty if there is none.
pub(crate) fn commit(job: &Job) -> String {
    let spec = expanded(job);
    let value = |name| variable(&spec, name);
    match (value(COMMIT), value(DIRTY)) {
        (Some(commit), Some("0")) => format!("{commit} (clean)"),
        (Some(commit), Some("1")) => format!("{commit} (dirty: with uncommitted changes)"),
        (commit, _) => commit.unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_that_may_be_a_result_keeps_its_path() {
        for (key, file, is_input) in [
            ("", "train.py", true),
            ("--model_config", "a.json", true),
            ("--metrics", "a.json", false),
            ("--confusion", "a.json", false),
            ("--save-config", "a.yaml", false),
            ("", "a.json", false),
        ] {
            assert_eq!(
                super::is_input(key, file.as_ref()),
                is_input,
                "{key} {file}"
            );
        }
    }
}
