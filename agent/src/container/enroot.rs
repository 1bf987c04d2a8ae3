//! The enroot commands that pull an image and start a container. See [`super::unpack`].

use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use super::ATTENDED;
use super::arguments::first_process;
use super::command::{FILES, ROOT, as_user, plain, text, with_files};
use super::digest::DOCKER_HUB;
use super::extras::{CAPABILITIES, checked};
use super::runtime::{ContainerSpec, Runtime, is_source};
use crate::os::user::Credentials;

/// Replaces the image's own start script, whose command may take no other.
const SCRIPT: &str = "start";
/// Prints two lines about the image in the directory `$0`, from the files that enroot's import has
/// written: its working directory, and the driver capabilities that it asks for.
const READ_SETTINGS: &str = r#"printf '%s\n' "$(timeout 10 sed -n '/^cd "/{s/^cd "\([^"]*\)".*/\1/p;q}' "$0/etc/rc")"
timeout 10 sed -n 's/^NVIDIA_DRIVER_CAPABILITIES=//p' "$0/etc/environment" || true"#;
/// The capabilities for an image that names none, as with docker. `all` would need a display
/// device.
const DEFAULT_CAPABILITIES: &str = "compute,utility";

/// What an image says about its containers.
#[derive(Debug)]
pub(super) struct ImageSettings {
    /// Empty if it has none.
    pub(super) directory: String,
    pub(super) capabilities: String,
}

impl ImageSettings {
    fn parse(text: &str) -> Self {
        let mut lines = text.lines();
        let directory = lines.next().unwrap_or_default().to_owned();
        let capabilities = lines
            .next_back()
            .and_then(|it| checked(CAPABILITIES, it).ok());
        Self {
            directory,
            capabilities: capabilities.unwrap_or_else(|| DEFAULT_CAPABILITIES.to_owned()),
        }
    }
}

impl Runtime {
    /// The command that downloads an image. It merges the layers, and runs nothing from them.
    pub(super) fn enroot_import(
        &self,
        scratch: &Path,
        wanted: &ContainerSpec,
        image: &Path,
    ) -> io::Result<Command> {
        let mut command = plain(Path::new("unshare"));
        command
            // All that an import starts ends with it, also what makes groups of its own.
            .args(["--pid", "--kill-child", "--mount-proc"])
            .arg(&self.program)
            .args(&self.options)
            .args(["import", "--output"])
            .arg(image)
            .arg(uri(&wanted.image))
            .envs(settings(scratch, wanted))
            .stdout(Stdio::null());
        if let Some(login) = &wanted.login {
            // Else root's own `~/.config/enroot` counts.
            let config = scratch.join("config");
            let file = login.netrc(registry(&wanted.image).0)?;
            file.link(&mut command, &config, ".credentials")?;
            command.env("ENROOT_CONFIG_PATH", config);
        }
        Ok(command)
    }

    /// The command that copies the files of an image.
    pub(super) fn enroot_create(
        &self,
        files: &Path,
        wanted: &ContainerSpec,
        image: &Path,
    ) -> Command {
        let words = ["create", "--name", ROOT, &text(image)].map(str::to_owned);
        self.enroot(as_user(&wanted.user, ""), files, wanted, &words)
    }

    /// Reads the settings of the image in the container's directory `here`.
    pub(super) async fn enroot_image_settings(
        &self,
        here: &Path,
        wanted: &ContainerSpec,
    ) -> ImageSettings {
        let mut command = with_files(here, &wanted.user, "");
        command
            .args(["sh", "-c", READ_SETTINGS])
            .arg(here.join(ROOT));
        let text = self.run(command, |_| ()).await.unwrap_or_default();
        ImageSettings::parse(&text)
    }

    /// The command that becomes the first process. The job's own `NVIDIA_DRIVER_CAPABILITIES`
    /// takes precedence over `capabilities`.
    pub(super) fn enroot_start(
        &self,
        here: &Path,
        wanted: &ContainerSpec,
        capabilities: &str,
    ) -> Command {
        let mut command = with_files(here, &wanted.user, &wanted.shm_size);
        command.env(CAPABILITIES, capabilities);
        let words = start_arguments(wanted, here);
        let mut command = self.enroot(command, &here.join(FILES), wanted, &words);
        command.env("ENROOT_DATA_PATH", here);
        command
    }

    fn enroot(
        &self,
        mut command: Command,
        files: &Path,
        wanted: &ContainerSpec,
        words: &[String],
    ) -> Command {
        command
            .arg(&self.program)
            .args(&self.options)
            .args(words)
            .envs(settings(files, wanted))
            .envs(&wanted.extras.variables);
        command
    }
}

/// Writes what a container starts with.
pub(super) fn write_script(files: &Path, user: &Credentials) -> io::Result<()> {
    let script = files.join(SCRIPT);
    fs::write(
        &script,
        format!("{}\n", crate::isolation::container::preload::SCRIPT),
    )?;
    // enroot copies it with its owner.
    chown(script, Some(user.uid), Some(user.gid))
}

/// What must not depend on the host's `enroot.conf`. `dir`: where it may write.
fn settings(dir: &Path, wanted: &ContainerSpec) -> Vec<(&'static str, String)> {
    // Of the image's own wishes for devices none counts: a host without them would refuse to start
    // it.
    let gpus = match wanted.extras.mig_uuids.join(",") {
        _ if !wanted.gpus => "void".to_owned(),
        uuids if uuids.is_empty() => "all".to_owned(),
        uuids => uuids,
    };
    let mut settings = vec![
        ("ENROOT_DATA_PATH", text(dir)),
        ("ENROOT_TEMP_PATH", text(dir)),
        ("ENROOT_CACHE_PATH", text(&dir.join("cache"))),
        ("ENROOT_RUNTIME_PATH", text(&dir.join("run"))),
        // For jobs that run as root: tasks enter from the host, and are that root too.
        ("ENROOT_ALLOW_SUPERUSER", "yes".to_owned()),
        ("NVIDIA_VISIBLE_DEVICES", gpus),
        // The RDMA devices come with the host's /dev.
        ("MELLANOX_VISIBLE_DEVICES", "void".to_owned()),
    ];
    let off = [
        "ENROOT_LOGIN_SHELL",
        "ENROOT_MOUNT_HOME",
        "ENROOT_RESTRICT_DEV",
        "ENROOT_UNSHARE_IPC",
        "ENROOT_UNSHARE_NET",
        "ENROOT_UNSHARE_PID",
    ];
    settings.extend(off.map(|name| (name, "no".to_owned())));
    settings
}

/// Where an image's registry answers, and its name there.
fn registry(image: &str) -> (&str, &str) {
    match image.split_once('/') {
        Some(("docker.io", path)) => (DOCKER_HUB, path),
        Some(whole) => whole,
        None => (DOCKER_HUB, image),
    }
}

/// An image as enroot names it: `docker://REGISTRY#IMAGE:TAG`, and a digest in place of the tag.
fn uri(image: &str) -> String {
    if is_source(image) {
        return image.to_owned();
    }
    let (registry, path) = registry(image);
    match path.split_once('@') {
        Some((tagged, digest)) => {
            let path = tagged.split_once(':').map_or(tagged, |(path, _)| path);
            format!("docker://{registry}#{path}:{digest}")
        }
        None => format!("docker://{registry}#{path}"),
    }
}

/// The arguments that start a container.
fn start_arguments(wanted: &ContainerSpec, here: &Path) -> Vec<String> {
    let mut words = ["start", "--root", "--rw", "--rc"]
        .map(str::to_owned)
        .to_vec();
    words.push(text(&here.join(FILES).join(SCRIPT)));
    let mut mount = |line: String| words.extend(["--mount".to_owned(), line]);
    // As in fstab.
    let escaped = |path: &str| path.replace('\\', "\\134").replace(' ', "\\040");
    for site in &wanted.extras.mounts {
        let (source, target) = (escaped(&site.source), escaped(&site.target));
        let how = if site.read_only { "ro" } else { "rw" };
        mount(format!("{source}:{target}:none:x-create=auto,rbind,{how}"));
    }
    for (source, target, read_only) in super::apptainer::seen(wanted, here) {
        let (source, target) = (escaped(&source), escaped(&target));
        let how = if read_only { "ro" } else { "rw" };
        mount(format!("{source}:{target}:none:x-create=dir,rbind,{how}"));
    }
    words.push(ROOT.to_owned());
    words.extend(first_process(&wanted.tools));
    words.push(ATTENDED.to_owned());
    words
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::apptainer::tests::wanted;

    #[test]
    fn an_image_has_its_registry_before_a_hash() {
        for (image, whole) in [
            (
                "docker.io/library/ubuntu:24.04",
                "docker://registry-1.docker.io#library/ubuntu:24.04",
            ),
            (
                "nvcr.io/nvidia/pytorch:25.01-py3",
                "docker://nvcr.io#nvidia/pytorch:25.01-py3",
            ),
            ("host:5000/x", "docker://host:5000#x"),
            (
                "host:5000/a/x:1@sha256:0f",
                "docker://host:5000#a/x:sha256:0f",
            ),
            ("dockerd://x:1", "dockerd://x:1"),
        ] {
            assert_eq!(uri(image), whole);
        }
    }

    #[test]
    fn a_container_sees_the_directories_of_its_job() {
        let wanted = wanted("docker.io/library/ubuntu");
        assert_eq!(
            start_arguments(&wanted, Path::new("/d/c")).join(" "),
            "start --root --rw --rc /d/c/files/start --mount /d/a,\\040b:/d/a,\\040b:none:x-create=dir,rbind,rw \
             --mount /d/tools:/d/tools:none:x-create=dir,rbind,ro root /d/tools/trainyard-agent hold attended"
        );
    }

    #[test]
    fn the_working_directory_and_the_capabilities_are_the_images() {
        let root = tempfile::tempdir().unwrap();
        let read = || {
            let mut command = std::process::Command::new("sh");
            let output = command
                .args(["-c", READ_SETTINGS])
                .arg(root.path())
                .output();
            let found = ImageSettings::parse(&String::from_utf8(output.unwrap().stdout).unwrap());
            [found.directory, found.capabilities]
        };
        assert_eq!(read(), ["", "compute,utility"]);
        let etc = root.path().join("etc");
        fs::create_dir(&etc).unwrap();
        let script = "mkdir -p \"/a b\"\ncd \"/a b\" && true\ncd \"/c\"\n";
        fs::write(etc.join("rc"), script).unwrap();
        for (value, expected) in [
            ("compute,video", "compute,video"),
            ("--x", "compute,utility"),
        ] {
            fs::write(
                etc.join("environment"),
                format!("A=1\n{CAPABILITIES}={value}\n"),
            )
            .unwrap();
            assert_eq!(read(), ["/a b", expected]);
        }
    }

    #[test]
    fn an_image_gets_no_devices_that_the_job_has_not() {
        let mut wanted = wanted("docker.io/library/ubuntu");
        let gpus = |wanted: &ContainerSpec| {
            let settings = settings(Path::new("/d/c"), wanted);
            let mut found = settings
                .into_iter()
                .filter(|(name, _)| *name == "NVIDIA_VISIBLE_DEVICES");
            found.next().unwrap().1
        };
        assert_eq!(gpus(&wanted), "all");
        wanted.extras.mig_uuids = vec!["MIG-a".to_owned()];
        assert_eq!(gpus(&wanted), "MIG-a");
        wanted.gpus = false;
        assert_eq!(gpus(&wanted), "void");
    }
}
