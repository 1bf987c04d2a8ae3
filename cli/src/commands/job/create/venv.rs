//! Gives a job a virtual or conda environment. Only a node can tell whether it has that
//! environment, so the job preparation checks it, in one line that starts with `[ -x `.

use std::path::Path;

use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::shell::quote;

use super::environment::{literal, set};

/// Puts the environment's programs first on the job's `PATH`.
pub(super) fn activate(spec: &mut JobSpec, directory: &Path) {
    let name = literal(&directory.display().to_string());
    let variable = if directory.join("conda-meta").is_dir() {
        "CONDA_PREFIX"
    } else {
        "VIRTUAL_ENV"
    };
    set(spec, variable, name.clone());
    let mut variables = spec.environment_variables.iter();
    let path = variables.find(|it| it.name == "PATH");
    let path = path.map_or("$PATH", |it| it.value.as_str());
    let path = format!("{name}/bin:{path}");
    set(spec, "PATH", path);
}

/// Fails the job if the environment is missing at the end of its preparation.
pub(super) fn require(spec: &mut JobSpec, directory: &Path) {
    let error = format!(
        "trainyard: the environment {} or its Python is missing on this node; check the path, put the environment on shared storage, or \
         create it with --setup",
        directory.display()
    );
    let (test, error) = (test(directory), quote(&error));
    let check = format!("{test} || {{ echo {error} >&2; exit 1; }}");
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
            require(&mut spec, dir.path());
            let (code, stderr) = prepare(&spec, dir.path());
            assert_eq!(code, expected, "{setup}");
            assert_eq!(stderr.contains(dir.path().to_str().unwrap()), code == 1);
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
