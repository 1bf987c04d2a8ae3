//! Applies `--env`, `--env-file`, `--set` and `--venv` to a job. It must never print the value of
//! an environment variable.

use std::path::{Path, PathBuf};

use clap::Args;
use nix::sys::stat::{Mode, umask};
use trainyard_proto::v1::{EnvironmentVariable, EnvironmentVariableWithSecretValue, JobSpec};
use trainyard_shared::job::expansion::with_references;
use trainyard_shared::job::inherited::is_inherited;
use trainyard_shared::job::launcher;
use trainyard_shared::job::secret_values::{is_secret, looks_secret};
use trainyard_shared::job::sweep::PREFIX;
use trainyard_shared::text::{env_file, lookalikes};

use super::applied::{Applied, put};
use super::venv::Venv;
use crate::error::Error;
use crate::input::read_text;
use crate::output::console::note;

#[derive(Debug, Clone, Default, Args)]
pub(super) struct EnvironmentArgs {
    /// Set an environment variable for the job; without a value, it is copied from your shell. A
    /// credential is stored encrypted. Can be repeated
    #[arg(long = "env", value_name = "NAME[=VALUE]")]
    variables: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines; credentials are passed as
    /// secrets. Can be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Give the job a parameter, which lists and rankings show. The job gets it in the environment
    /// variable PARAM_NAME. Can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parameter)]
    fixed_parameters: Vec<(String, String)>,
    /// Use this virtual or conda environment, which must exist on the nodes after --setup [default
    /// for `run`: the active environment, on the nodes that can see it]
    #[arg(long, value_name = "DIR")]
    venv: Option<PathBuf>,
}

/// Parses one `--set` into the name of a variable and its value.
fn parameter(text: &str) -> Result<(String, String), String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let parts = text.split_once('=');
    let (name, value) = parts
        .filter(|(name, _)| !name.is_empty() && name.chars().all(is_part))
        .ok_or("expected NAME=VALUE, with a name of letters, digits and underscores")?;
    Ok((format!("{PREFIX}{name}"), value.to_owned()))
}

impl EnvironmentArgs {
    /// The env files that contain a secret. A pipe is not read a second time.
    pub(super) fn secret_files(&self) -> impl Iterator<Item = PathBuf> {
        let has_secret = |path: &&PathBuf| {
            let text = path.is_file().then(|| read_text(path).ok()).flatten();
            let entries = text.and_then(|text| env_file::parse(&text).ok());
            let mut entries = entries.into_iter().flatten();
            entries.any(|it| is_secret(&it.name, &it.value.unwrap_or_default()))
        };
        self.env_file.iter().filter(has_secret).cloned()
    }

    /// Applies the files, then `--set` and `--env`. `shell` looks up the user's environment
    /// variables.
    pub(super) fn add_to(
        &self,
        spec: &mut JobSpec,
        shell: &impl Fn(&str) -> Option<String>,
        applied: &mut Applied,
    ) -> Result<(), Error> {
        if spec.inherit_environment {
            inherit(spec, applied);
        }
        for path in &self.env_file {
            add_file(spec, path, shell, applied)?;
        }
        // First, because a node expands the variables in order.
        for (name, value) in &self.fixed_parameters {
            applied.flag(set(spec, name, literal(value)), "--set");
        }
        for text in &self.variables {
            let (name, value) = match text.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (text.as_str(), shell(text)),
            };
            let value = value.ok_or_else(|| {
                Error::usage(format!(
                    "--env {name}: this environment variable is not set; set it, or pass {name}=VALUE"
                ))
            })?;
            if self.fixed_parameters.iter().all(|(fixed, _)| fixed != name) {
                let escape = if text.contains('=') {
                    with_references
                } else {
                    literal
                };
                applied.flag(set(spec, name, escape(&value)), "--env");
            }
        }
        Ok(())
    }

    /// The environment of `--venv`, in a job with these `--setup` commands.
    pub(super) fn venv(&self, setup: &[String]) -> Result<Option<Venv>, Error> {
        let path = self.venv.as_deref();
        path.map(|path| Venv::new(path, setup)).transpose()
    }
}

/// Gives the job this process's environment and umask.
pub(super) fn inherit(spec: &mut JobSpec, applied: &mut Applied) {
    let usual = Mode::from_bits_truncate(0o022);
    let own = umask(usual);
    umask(own);
    if own != usual && spec.umask.is_empty() {
        spec.umask = format!("{:03o}", own.bits());
    }
    for (name, value) in std::env::vars_os() {
        match name.to_str().zip(value.to_str()) {
            Some((name, value)) => spec
                .caller_environment
                .extend(is_inherited(name).then(|| format!("{name}={value}"))),
            None => applied.warnings.push(format!(
                "the job does not get the variable {}, which is not valid UTF-8",
                name.display()
            )),
        }
    }
}

/// Applies one env file, and says which of its variables have become secrets.
fn add_file(
    spec: &mut JobSpec,
    path: &Path,
    shell: &impl Fn(&str) -> Option<String>,
    applied: &mut Applied,
) -> Result<(), Error> {
    let file = format!("--env-file {}", path.display());
    let text = read_text(path).map_err(|error| Error::usage(format!("{file}: {error}")))?;
    let entries = env_file::parse(&text)
        .map_err(|(line, problem)| Error::usage(format!("{file}:{line}: {problem}")))?;
    if entries.is_empty() {
        applied
            .warnings
            .push(format!("{file}: the file sets no variable"));
    }
    let (mut secrets, mut settings) = (Vec::new(), Vec::new());
    let (dropped, entries): (Vec<_>, Vec<_>) =
        (entries.into_iter()).partition(|entry| launcher::sets_variable(spec, &entry.name));
    if !dropped.is_empty() {
        let names = Vec::from_iter(dropped.into_iter().map(|entry| entry.name)).join(", ");
        applied.warnings.push(format!(
            "{file}: dropped {names}, which the job's launcher sets; to override the launcher, use --env"
        ));
    }
    for entry in entries {
        let (name, place) = (entry.name, format!("{file}:{}", entry.line));
        // As with Docker, a name that the shell does not have is skipped.
        let Some(value) = entry.value.or_else(|| shell(&name)) else {
            continue;
        };
        if entry.has_reference {
            return Err(Error::usage(format!(
                "{place}: {name} would be passed literally, because $NAME, ~ and commands are not expanded in an env file; write the full value, \
                 export it in the job's command, or put it in single quotes to confirm"
            )));
        }
        // As in "C:\new\train".
        if value.contains('\n') && (value.contains('\\') || value.get(1..3) == Some(":\n")) {
            applied.warnings.push(format!("{place}: {name} has a line break; in double quotes `\\n` is one, so put a Windows path in single quotes"));
        }
        if let Some(found) = lookalikes::first(&value) {
            applied
                .warnings
                .push(format!("{place}: the value of {name} has {found}"));
        }
        if is_secret(&name, &value) {
            applied.flag(set_secret(spec, &name, value), place);
            secrets.push(name);
        } else {
            applied.flag(set(spec, &name, literal(&value)), place);
            settings.extend((looks_secret(&name) && !value.is_empty()).then_some(name));
        }
    }
    for (names, how) in [
        (secrets, "secrets"),
        (
            settings,
            "settings, which every reader of the workspace can see",
        ),
    ] {
        if !names.is_empty() {
            note(&format!(
                "trainyard: {file}: passed as {how}: {}",
                names.join(", ")
            ));
        }
    }
    Ok(())
}

/// The text of a job file that agents expand to exactly this value.
pub(crate) fn literal(value: &str) -> String {
    value.replace('$', "\\$")
}

/// Sets or replaces an environment variable, and returns its field.
pub(super) fn set(spec: &mut JobSpec, name: &str, value: String) -> String {
    spec.secrets.retain(|it| it.name != name);
    let name = name.to_owned();
    let list = &mut spec.environment_variables;
    let known = list.iter().position(|it| it.name == name);
    let index = put(list, known, EnvironmentVariable { name, value });
    format!("environmentVariables[{index}]")
}

/// Sets or replaces a secret, and returns its field. A plain variable of the same name is removed.
pub(super) fn set_secret(spec: &mut JobSpec, name: &str, value: String) -> String {
    spec.environment_variables.retain(|it| it.name != name);
    let known = spec.secrets.iter().position(|it| it.name == name);
    let secret = EnvironmentVariableWithSecretValue {
        name: name.to_owned(),
        value,
        value_secret_reference: None,
    };
    format!("secrets[{}]", put(&mut spec.secrets, known, secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_in_a_file_is_refused_unless_it_is_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (line, is_accepted) in [("DATA=$HOME/data", false), ("DATA='$HOME'", true)] {
            std::fs::write(&file, line).unwrap();
            let (mut spec, mut applied) = (JobSpec::default(), Applied::default());
            let result = add_file(&mut spec, file.path(), &|_| None, &mut applied);
            assert_eq!(result.is_ok(), is_accepted, "{line}");
        }
    }

    #[test]
    fn a_file_loses_only_the_variables_that_this_jobs_launcher_sets() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "NODE_RANK=0\nMASTER_ADDR=\nRANK=8\n").unwrap();
        for (each_node, kept) in [(true, "RANK"), (false, "NODE_RANK MASTER_ADDR RANK")] {
            let (mut spec, mut applied) = (JobSpec::default(), Applied::default());
            (spec.custom_toolkit_settings.get_or_insert_default()).each_node = each_node;
            add_file(&mut spec, file.path(), &|_| None, &mut applied).unwrap();
            let names = spec.environment_variables.iter().map(|it| &*it.name);
            assert_eq!(Vec::from_iter(names).join(" "), kept);
            let warnings = applied.warnings.concat();
            assert_eq!(warnings.contains("NODE_RANK, MASTER_ADDR,"), each_node);
        }
    }

    #[test]
    fn a_flag_overrides_the_file_whose_credentials_are_secrets() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "LR=1\nHF_TOKEN=hush\nCOST=$5\nUNSET\n").unwrap();
        let args = EnvironmentArgs {
            fixed_parameters: Vec::new(),
            variables: vec!["LR=2".into(), "API_KEY=open".into()],
            env_file: vec![file.path().to_owned()],
            venv: None,
        };
        let (mut spec, mut applied) = (JobSpec::default(), Applied::default());
        args.add_to(&mut spec, &|_| None, &mut applied).unwrap();
        let plain = spec.environment_variables.iter();
        let plain: Vec<_> = plain
            .map(|it| format!("{}={}", it.name, it.value))
            .collect();
        assert_eq!(plain, ["LR=2", "COST=\\$5", "API_KEY=open"]);
        assert_eq!(spec.secrets[0].value, "hush");
        assert_eq!(Vec::from_iter(args.secret_files()), [file.path()]);
        assert!(applied.warnings.is_empty());
    }
}
