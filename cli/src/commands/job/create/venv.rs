//! Gives a job a virtual or conda environment. Only a node can tell whether it has that
//! environment, so the job preparation checks it, in one line that starts with `[ -x `.

use std::path::{Path, PathBuf};

use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::shell::{for_shell, quote};

use super::environment::{literal, set};
use crate::error::Error;

/// The environment that `--venv` names.
pub(super) struct Venv {
    /// Its absolute path on this machine.
    directory: PathBuf,
    /// A relative path in the job's working directory, where `--setup` may create the environment,
    /// as the text of a job file. It takes precedence.
    in_job: Option<String>,
    /// Whether the setup's own tools, such as `uv pip`, are pointed at `in_job`.
    is_created: bool,
}

impl Venv {
    pub(super) fn new(path: &Path, setup: &[String]) -> Result<Self, Error> {
        let directory: PathBuf = std::path::absolute(path)?.components().collect();
        if directory.is_dir() && !directory.join("bin").is_dir() {
            return Err(Error::usage(format!(
                "--venv {}: this is not a virtual or conda environment, because it has no bin directory",
                directory.display()
            )));
        }
        let name: PathBuf = path
            .strip_prefix(".")
            .unwrap_or(path)
            .components()
            .collect();
        let name = name.display().to_string();
        let mentions = |command: &String| command.contains("venv") || command.contains(&name);
        Ok(Self {
            in_job: (path.is_relative() && !setup.is_empty())
                .then(|| format!("$AZ_BATCHAI_JOB_WORK_DIR/{}", literal(&name))),
            is_created: !directory.is_dir() || setup.iter().any(mentions),
            directory,
        })
    }

    /// Puts the environment's programs first on the job's `PATH`.
    pub(super) fn activate(&self, spec: &mut JobSpec) {
        let variable = activate(spec, &self.directory);
        if let Some(in_job) = &self.in_job {
            prepend_programs(spec, in_job);
            if self.is_created {
                set(spec, variable, in_job.clone());
            }
        }
    }

    /// Fails the job if the environment is missing. Call it when the job preparation is complete.
    pub(super) fn require(&self, spec: &mut JobSpec) {
        let (mut test, mut place) = (test(&self.directory), "");
        if let Some(in_job) = &self.in_job {
            let python = for_shell(&format!("{in_job}/bin/python"));
            test = format!("[ -x {python} ] || {test}");
            place = " and in the job's working directory";
        }
        let error = format!(
            "trainyard: the environment {} or its Python is missing on this node{place}; check the path, put the environment on shared \
             storage, or create it with --setup",
            self.directory.display()
        );
        require(spec, &test, &error);
    }
}

/// Returns the variable that names the environment.
fn activate(spec: &mut JobSpec, directory: &Path) -> &'static str {
    let name = literal(&directory.display().to_string());
    let variable = if directory.join("conda-meta").is_dir() {
        "CONDA_PREFIX"
    } else {
        "VIRTUAL_ENV"
    };
    set(spec, variable, name.clone());
    prepend_programs(spec, &name);
    variable
}

fn prepend_programs(spec: &mut JobSpec, environment: &str) {
    let mut variables = spec.environment_variables.iter();
    let path = variables.find(|it| it.name == "PATH");
    let path = path.map_or("$PATH", |it| it.value.as_str());
    let path = format!("{environment}/bin:{path}");
    set(spec, "PATH", path);
}

fn require(spec: &mut JobSpec, test: &str, error: &str) {
    let check = format!("{test} || {{ echo {} >&2; exit 1; }}", quote(error));
    let preparation = &mut spec.job_preparation.get_or_insert_default().command_line;
    *preparation = match preparation.trim() {
        "" => check,
        // In a subshell, `exit 0` and `exec` do not skip the check.
        _ => format!("(:\n{preparation}\n) || exit\n{check}"),
    };
}

/// Uses the environment that is active in the user's shell. The user has not named it, and it may
/// be a laptop's, so a node without it only warns.
pub(crate) fn use_active_venv(spec: &mut JobSpec, directory: &Path) {
    activate(spec, directory);
    let warning = format!(
        "trainyard: warning: the job cannot run the environment {} on this node, so it uses the node's own programs; put the environment \
         on shared storage, or create one with --setup",
        directory.display()
    );
    let check = format!("{} || echo {} >&2", test(directory), quote(&warning));
    let preparation = &mut spec.job_preparation.get_or_insert_default().command_line;
    *preparation = format!("{check}\n{preparation}").trim_end().to_owned();
}

/// The shell's test for a usable environment. `python` is often a link to an interpreter elsewhere,
/// which the node must have too. A conda environment need not have Python.
fn test(directory: &Path) -> String {
    let [bin, python] = ["bin", "bin/python"].map(|name| directory.join(name));
    let has_python = python.exists();
    let [bin, python] = [bin, python].map(|path| quote(&path.display().to_string()));
    if has_python {
        format!("[ -x {python} ]")
    } else {
        format!("[ -x {python} ] || {{ [ -d {bin} ] && [ ! -L {python} ]; }}")
    }
}

/// Tells the user that the job gets the environment that is active in their shell.
pub(crate) fn remark(venv: &Path) -> String {
    format!(
        "using the active environment {}, which --no-venv turns off",
        venv.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> tempfile::TempDir {
        let mut builder = tempfile::Builder::new();
        builder.prefix("it's $a").tempdir().unwrap()
    }

    /// The exit code and stderr of the job preparation.
    fn prepare(spec: &JobSpec, directory: &Path) -> (i32, String) {
        let line = &spec.job_preparation.as_ref().unwrap().command_line;
        let mut bash = std::process::Command::new("bash");
        bash.env("AZ_BATCHAI_JOB_WORK_DIR", directory);
        let output = bash.args(["-c", line]).current_dir(directory).output();
        let output = output.unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        (output.status.code().unwrap(), stderr)
    }

    #[test]
    fn a_named_environment_must_exist_after_the_setup() {
        for (setup, expected) in [
            ("", 1),
            ("exit 0", 1),
            ("mkdir bin; ln -s missing bin/python", 1),
            ("mkdir bin; exit 3", 3),
            ("mkdir bin # a comment", 0),
            ("mkdir bin; ln -s /bin/sh bin/python", 0),
        ] {
            let (dir, mut spec) = (directory(), JobSpec::default());
            spec.job_preparation.get_or_insert_default().command_line = setup.to_owned();
            let venv = Venv {
                directory: dir.path().to_owned(),
                in_job: None,
                is_created: false,
            };
            venv.require(&mut spec);
            let (code, stderr) = prepare(&spec, dir.path());
            assert_eq!(code, expected, "{setup}");
            assert_eq!(stderr.contains(dir.path().to_str().unwrap()), code == 1);
        }
    }

    #[test]
    fn the_setup_can_create_a_relative_environment_in_the_working_directory() {
        for (setup, expected) in [
            ("true", 1),
            ("mkdir -p e/bin; ln -s /bin/sh e/bin/python", 0),
        ] {
            let (dir, mut spec) = (directory(), JobSpec::default());
            let venv = Venv::new(Path::new("./e/"), &[setup.to_owned()]).unwrap();
            venv.activate(&mut spec);
            for variable in &spec.environment_variables {
                assert!(variable.value.starts_with("$AZ_BATCHAI_JOB_WORK_DIR/e"));
            }
            spec.job_preparation.get_or_insert_default().command_line = setup.to_owned();
            venv.require(&mut spec);
            assert_eq!(prepare(&spec, dir.path()).0, expected, "{setup}");
        }
    }

    #[test]
    fn a_node_that_cannot_see_the_active_environment_says_so_and_continues() {
        let (dir, mut spec) = (directory(), JobSpec::default());
        use_active_venv(&mut spec, dir.path());
        assert!(spec.environment_variables[1].value.ends_with("/bin:$PATH"));
        let (code, stderr) = prepare(&spec, dir.path());
        assert!(code == 0 && stderr.contains(dir.path().to_str().unwrap()));
        std::fs::create_dir(dir.path().join("bin")).unwrap();
        assert_eq!(prepare(&spec, dir.path()), (0, String::new()));
    }
}
