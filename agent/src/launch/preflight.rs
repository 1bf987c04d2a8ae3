//! Checks the host before a launch: script, interpreter and shared memory.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::shm;
use crate::isolation::container::Container;
use crate::isolation::mount_paths;
use crate::isolation::paths::{AsUser, UserPath};
use crate::isolation::sandbox::Sandbox;
use crate::os::user::Credentials;
use crate::process::helper::{Failure, Helper, HelperError, Request};

/// The files that must exist before tasks start. A helper checks them as the job's user, since they
/// may be on volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    /// Files that must exist and be readable: field of the job file, path.
    pub files: Vec<(String, UserPath)>,
    /// Programs that must be found: field of the job file, name or path.
    pub programs: Vec<(String, String)>,
    /// Bytes that `/dev/shm` must have.
    pub shm_bytes: Option<u64>,
    /// Where programs are looked for.
    pub path: String,
    /// What relative paths are relative to.
    pub cwd: UserPath,
    /// The working directory that the job names.
    pub directory: Option<UserPath>,
}

impl Preflight {
    /// Checks it as the job's user, in the container if there is one, else in the sandbox.
    ///
    /// # Errors
    /// [`HelperError::Failed`] names the field of the job file and the path.
    pub async fn check(
        &self,
        helper: &Helper,
        user: &Credentials,
        container: Option<Container>,
        sandbox: Sandbox,
    ) -> Result<(), HelperError> {
        if self.files.is_empty()
            && self.programs.is_empty()
            && self.shm_bytes.is_none()
            && self.directory.is_none()
        {
            return Ok(());
        }
        let request = PreflightRequest {
            preflight: self.clone(),
            user: user.clone(),
            container,
            sandbox,
        };
        helper.ask(request).await
    }
}

/// See [`Preflight::check`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PreflightRequest {
    preflight: Preflight,
    user: Credentials,
    container: Option<Container>,
    sandbox: Sandbox,
}

impl Request for PreflightRequest {
    type Answer = ();
    const KIND: &'static str = "preflight";

    fn what(&self) -> String {
        "checking the job's script and interpreter".to_owned()
    }

    fn perform(self) -> Result<(), Failure> {
        if let Some(container) = self.container {
            let entered = container.namespaces().and_then(|inside| inside.enter());
            entered.map_err(|error| {
                Failure::new(format!("cannot enter the job's container: {error}"))
            })?;
        } else {
            let entered = self.sandbox.enter(&self.user);
            entered.map_err(|error| {
                Failure::new(format!("cannot enter the job's sandbox: {error}"))
            })?;
        }
        mount_paths::enter(&self.sandbox.mount_paths, &self.user).map_err(|error| {
            Failure::new(format!(
                "cannot mount a directory at its mountPath: {error}"
            ))
        })?;
        let user = AsUser::permanently(&self.user)
            .map_err(|error| Failure::new(format!("cannot switch to the job's user: {error}")))?;
        let hides_tmp = self.sandbox.private_tmp && self.container.is_none();
        look(&user, &self.preflight).map_err(|why| {
            if hides_tmp && why.contains(" /tmp/") {
                Failure::new(format!(
                    "{why}; on this node a job has its own /tmp (private_tmp)"
                ))
            } else {
                Failure::new(why)
            }
        })
    }
}

/// Interpreter where a job names none: `python` as in Batch AI if the `PATH` has it, else
/// `python3`.
#[must_use]
pub fn default_python(path: &str) -> String {
    let names = ["python", "python3"];
    let found = names
        .iter()
        .find(|name| find_program(name, path, Path::new("/")).is_some());
    (*found.unwrap_or(&"python")).to_owned()
}

/// Runs in the helper. The error describes the first failed check.
fn look(user: &AsUser<'_>, preflight: &Preflight) -> Result<(), String> {
    let cwd = user.path(&preflight.cwd);
    if let Some(bytes) = preflight.shm_bytes {
        shm::check(bytes)?;
    }
    if let Some(directory) = &preflight.directory {
        // Only who may enter it finds anything in it.
        std::fs::metadata(user.path(directory).join(".")).map_err(|error| {
            match error.kind() {
                io::ErrorKind::NotFound => format!(
                    "workingDirectory: {directory} does not exist on this node; it must be the same directory on every node, for example on a share"
                ),
                _ => format!("workingDirectory: the job's user cannot enter {directory}: {error}"),
            }
        })?;
    }
    for (field, path) in &preflight.files {
        let path = cwd.join(user.path(path));
        let metadata = std::fs::metadata(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!(
                "{field}: {} does not exist on this node; check the path and that its volume is mounted",
                path.display()
            ),
            _ => format!("{field}: cannot read {}: {error}", path.display()),
        })?;
        // A directory with a __main__.py is a program to Python as well.
        if metadata.is_file() {
            std::fs::File::open(&path).map_err(|error| {
                format!(
                    "{field}: the job's user cannot read {}: {error}",
                    path.display()
                )
            })?;
        }
    }
    for (field, program) in &preflight.programs {
        if find_program(program, &preflight.path, cwd).is_none() {
            let place = if program.contains('/') {
                String::new()
            } else {
                format!(" on the PATH ({})", preflight.path)
            };
            return Err(format!(
                "{field}: there is no program `{program}`{place} on this node; install it or specify another program"
            ));
        }
    }
    Ok(())
}

/// Looks a program up as a shell does.
fn find_program(name: &str, path: &str, cwd: &Path) -> Option<PathBuf> {
    let is_program = |candidate: &PathBuf| {
        std::fs::metadata(candidate)
            .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    if name.contains('/') {
        return Some(cwd.join(name)).filter(is_program);
    }
    path.split(':')
        .map(|directory| cwd.join(directory).join(name))
        .find(is_program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_named_with_its_field() {
        let dir = tempfile::tempdir().unwrap();
        let own = Credentials::own();
        let user = AsUser::permanently(&own).unwrap();
        let script = dir.path().join("train.py");
        let mut preflight = Preflight {
            files: vec![(
                "torchrunSettings.pythonScriptFilePath".into(),
                (&script).into(),
            )],
            programs: vec![(
                "torchrunSettings.pythonInterpreterPath".into(),
                "no-such-python".into(),
            )],
            shm_bytes: None,
            path: "/usr/bin:/bin".into(),
            cwd: dir.path().into(),
            directory: Some(dir.path().join("gone").into()),
        };
        let error = look(&user, &preflight).unwrap_err();
        assert!(
            error.starts_with("workingDirectory: ") && error.contains("gone does not exist"),
            "{error}"
        );
        preflight.directory = Some(dir.path().into());
        let error = look(&user, &preflight).unwrap_err();
        assert!(
            error.starts_with("torchrunSettings.pythonScriptFilePath: "),
            "{error}"
        );
        assert!(error.contains(script.to_str().unwrap()), "{error}");

        std::fs::write(&script, "").unwrap();
        let error = look(&user, &preflight).unwrap_err();
        assert!(
            error.contains("`no-such-python` on the PATH (/usr/bin:/bin)"),
            "{error}"
        );

        preflight.programs[0].1 = "sh".into();
        assert_eq!(look(&user, &preflight), Ok(()));
    }
}
