//! Starts a container completely: Trainyard's commands for it, the runtime's start, and the job's
//! directories.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::command::{ROOT, as_user};
use super::runtime::{ContainerError, ContainerSpec, Runtime};
use crate::isolation::container::Container;
use crate::isolation::container::attach::AttachRequest;
use crate::isolation::container::ownership::OwnershipRequest;
use crate::isolation::paths::UserPath;
use crate::process::helper::Helper;

/// Prints the working directory that enroot's import has written into the image's start script
/// `$0`.
const ENROOT_DIRECTORY: &str =
    r#"timeout 10 sed -n '/^cd "/{s/^cd "\([^"]*\)".*/\1/p;q}' "$0" >&2"#;

/// What starts containers on this node.
#[derive(Debug, Clone)]
pub(crate) struct Starter {
    pub(crate) runtime: Runtime,
    pub(crate) helper: Helper,
    /// Whether the processes of other users are hidden.
    pub(crate) hides_processes: bool,
    /// Whether jobs get credentials, and with them the `trainyard` command.
    pub(crate) has_client: bool,
}

/// A running container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) container: Container,
    /// The image's working directory. Empty if it has none, or if it was not requested.
    pub(crate) directory: String,
}

impl Starter {
    /// Progress goes to `log`, line by line.
    pub(crate) async fn start(
        &self,
        wanted: &ContainerSpec,
        finds_directory: bool,
        mut log: impl FnMut(&str),
    ) -> Result<Started, ContainerError> {
        if self.has_client {
            let tools = wanted.tools.clone();
            let installed = tokio::task::spawn_blocking(move || tools.install_client()).await;
            if let Ok(Err(error)) = installed {
                tracing::warn!(%error, "cannot provide the trainyard command to containers");
            }
        }
        let runtime = &self.runtime;
        let said = |line: &str| log(&format!("{}: {line}", runtime.name()));
        let container = match self.start_and_attach(wanted, said).await {
            Ok(container) => container,
            Err(error) => {
                return Err(match runtime.shortcoming().await.filter(|_| wanted.gpus) {
                    Some(lacks) => ContainerError(format!("{error} ({lacks})")),
                    None => error,
                });
            }
        };
        let directory = match finds_directory {
            true => runtime.image_directory(wanted).await?,
            false => String::new(),
        };
        Ok(Started {
            container,
            directory,
        })
    }

    async fn start_and_attach(
        &self,
        wanted: &ContainerSpec,
        mut said: impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        if let Some(own) = &wanted.own_gpus {
            let made = own.bound.make();
            made.map_err(|error| {
                ContainerError(format!("cannot create the job's cgroup: {error}"))
            })?;
        }
        let container = self.runtime.start(wanted, &mut said).await?;
        if self.runtime.runs_as_root() {
            let uid = wanted.user.uid;
            // Most images work without it.
            if uid != 0
                && let Err(error) = self.helper.ask(OwnershipRequest { container, uid }).await
            {
                said(&format!(
                    "some files of the image still belong to root: {error}"
                ));
            }
            let request = attach_request(container, wanted, self.hides_processes);
            let attached = self.helper.ask(request).await;
            if !container.is_running() {
                return Err(self.runtime.exited(wanted).await);
            }
            attached.map_err(|error| ContainerError(error.to_string()))?;
        }
        Ok(container)
    }
}

impl Runtime {
    /// Checks that a user may name this image, if it is a file. Only the runtimes that run as the
    /// user may open one.
    pub(crate) fn check_file(&self, image: &str) -> Result<(), String> {
        let (needed, fits) = match image.ends_with(".sif") {
            true => ("apptainer", self.keeps_none() && !self.is_enroot()),
            false => ("enroot", self.is_enroot()),
        };
        if fits || !image.starts_with('/') {
            return Ok(());
        }
        Err(format!(
            "the image file {image} needs {needed}, but this node uses {}; use an image from a registry, or ask an operator to set \
             `runtime = \"{needed}\"` under [container] in agent.toml",
            self.name()
        ))
    }

    /// The working directory of a running container's image. apptainer's images have none.
    async fn image_directory(&self, wanted: &ContainerSpec) -> Result<String, ContainerError> {
        let mut found = String::new();
        if self.runs_as_root() {
            let words = [
                "image",
                "inspect",
                "--format",
                "{{.Config.WorkingDir}}",
                &wanted.image,
            ];
            found = self.ask(&words, |_| ()).await?.trim_end().to_owned();
        } else if self.is_enroot() {
            // Not in the container's directory, whose pipe and process record now belong to its
            // first process.
            let script = self.dir(&wanted.name).files().join(ROOT).join("etc/rc");
            let mut command = as_user(&wanted.user, "");
            command.args(["sh", "-c", ENROOT_DIRECTORY]).arg(script);
            if self
                .run(command, |line| line.clone_into(&mut found))
                .await
                .is_err()
            {
                found.clear();
            }
        }
        Ok(found)
    }
}

fn attach_request(
    container: Container,
    wanted: &ContainerSpec,
    hides_processes: bool,
) -> AttachRequest {
    let writable = wanted.extras.mounts.iter().filter(|it| !it.read_only);
    let writable = writable.map(|it| (PathBuf::from(&it.source), UserPath::from(&it.target)));
    AttachRequest {
        writable: writable.collect(),
        site_sources: wanted
            .extras
            .mounts
            .iter()
            .map(|it| PathBuf::from(&it.source))
            .collect(),
        container,
        user: wanted.user.clone(),
        directories: wanted.directories.clone(),
        views: wanted.views.clone(),
        replaceable: wanted.replaceable.clone(),
        hides_processes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_files_never_reach_a_runtime_that_runs_as_root() {
        for (program, accepted) in [
            ("podman", "a:1"),
            ("docker", "a:1"),
            ("enroot", "a:1 /a.sqsh /a"),
            ("apptainer", "a:1 /a.sif"),
        ] {
            let runtime = Runtime {
                program: program.into(),
                options: Vec::new(),
                state: "/d".into(),
                lacks: None,
            };
            let images = ["a:1", "/a.sqsh", "/a", "/a.sif"].into_iter();
            let images: Vec<_> = images.filter(|it| runtime.check_file(it).is_ok()).collect();
            assert_eq!(images.join(" "), accepted, "{program}");
        }
    }

    #[test]
    fn the_working_directory_is_read_from_the_start_script_of_enroot() {
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &script,
            "mkdir -p \"/a b\"\ncd \"/a b\" && true\ncd \"/c\"\n",
        )
        .unwrap();
        let mut command = std::process::Command::new("sh");
        let output = command
            .args(["-c", ENROOT_DIRECTORY])
            .arg(script.path())
            .output();
        assert_eq!(output.unwrap().stderr, b"/a b\n");
    }
}
