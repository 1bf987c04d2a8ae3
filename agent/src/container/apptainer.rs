//! The apptainer commands that pull an image and start a container. See [`super::unpack`].

use std::path::Path;
use std::{fs, io};

use tokio::process::Command;

use super::ATTENDED;
use super::arguments::first_process;
use super::command::{CACHE, FILES, ROOT, as_user, give, text, with_files};
use super::login::{LoginFile, ROOT_LOGINS};
use super::runtime::{ContainerSpec, Runtime, is_source};
use crate::isolation::container::{PREFIXES_OF_THE_RUNTIME, preload};
use crate::os::user::TaskUser;

/// Host directories that apptainer mounts by default. The container's `/tmp` is private, as with
/// other runtimes.
const HIDDEN: &str = "home,tmp,cwd,hostfs";
/// The account that downloads images. apptainer follows an image's links to host files while it
/// unpacks, so this must not be root. The job's user could read the registry password. Every host
/// has this account, and it owns no files.
const DOWNLOAD_USER: &str = "bin";
/// Its settings, among the container's files.
const CONFIG: &str = "config";
/// Where programs are in it.
const PROGRAMS: &str = "usr/bin";
/// Program of the host's driver that apptainer shows there, over a file that must exist.
const OF_DRIVER: &str = "nvidia-smi";
/// Creates the mount point `$1` for the host's file or directory `$0`.
const MOUNT_POINT: &str = r#"if [ -d "$0" ]; then mkdir -p "$1"; else mkdir -p "${1%/*}" && { [ -e "$1" ] || touch "$1"; }; fi"#;

impl Runtime {
    /// The command that gets an image.
    pub(super) fn apptainer_pull(
        &self,
        scratch: &Path,
        wanted: &ContainerSpec,
        image: &Path,
    ) -> io::Result<Command> {
        let getter = TaskUser::resolve(Some(DOWNLOAD_USER)).map_err(io::Error::other)?;
        let getter = getter.credentials;
        let mut command = as_user(&getter, "");
        command
            .arg(&self.program)
            .args(&self.options)
            .args(["pull", "--disable-cache"])
            .arg(image)
            .arg(uri(&wanted.image))
            .envs(settings(scratch));
        let config = scratch.join(CONFIG);
        fs::create_dir(&config)?;
        if let Some(login) = &wanted.login {
            for name in PREFIXES_OF_THE_RUNTIME {
                command.env(format!("{name}DOCKER_USERNAME"), &login.username);
                command.env(format!("{name}DOCKER_PASSWORD"), &login.password);
            }
        } else if let Some(text) = ROOT_LOGINS.iter().find_map(|path| fs::read(path).ok()) {
            LoginFile::new(&text)?.link(&mut command, &config, "docker-config.json")?;
        }
        give(&config, &getter)?;
        give(scratch, &getter)?;
        Ok(command)
    }

    /// The command that unpacks an image into `files`.
    pub(super) fn apptainer_build(
        &self,
        files: &Path,
        wanted: &ContainerSpec,
        image: &Path,
    ) -> Command {
        let words = ["build", "--sandbox", &text(&files.join(ROOT)), &text(image)];
        self.apptainer(as_user(&wanted.user, ""), files, &words.map(str::to_owned))
    }

    /// The command that becomes the parent of the first process. `here`: the container's directory.
    pub(super) fn apptainer_exec(&self, here: &Path, wanted: &ContainerSpec) -> Command {
        let command = with_files(here, &wanted.user, &wanted.shm_size);
        self.apptainer(command, &here.join(FILES), &exec_arguments(wanted, here))
    }

    fn apptainer(&self, mut command: Command, files: &Path, words: &[String]) -> Command {
        command
            .arg(&self.program)
            .args(&self.options)
            // Its warnings are of files that it does not show because the image has none there.
            .arg("--silent")
            .args(words)
            .envs(settings(files));
        command
    }
}

/// The commands that create the places where the container shows files of the host.
pub(super) fn mount_points(here: &Path, wanted: &ContainerSpec) -> Vec<Command> {
    let (root, command) = (here.join(ROOT), || with_files(here, &wanted.user, ""));
    let inside = |path: &str| root.join(path.trim_start_matches('/'));
    let mut places = command();
    places.args(["mkdir", "-p"]).arg(root.join(PROGRAMS));
    places.args(seen(wanted, here).map(|(_, target, _)| inside(&target)));
    // That one is below a directory of the host.
    places.args(wanted.cache.iter().map(|cache| cache.target.to_string()));
    let mut commands = vec![places];
    for mount in &wanted.extras.mounts {
        let mut place = command();
        place.args(["sh", "-c", MOUNT_POINT, &mount.source]);
        place.arg(inside(&mount.target));
        commands.push(place);
    }
    if wanted.gpus {
        let mut program = command();
        program
            .arg("touch")
            .arg(root.join(PROGRAMS).join(OF_DRIVER));
        commands.push(program);
    }
    commands
}

/// Where it may write, and finds its settings.
fn settings(dir: &Path) -> Vec<(String, String)> {
    let places = [
        ("CACHEDIR", dir.join("cache")),
        ("CONFIGDIR", dir.join(CONFIG)),
        ("TMPDIR", dir.to_owned()),
    ];
    let mut settings = vec![("HOME".to_owned(), text(dir))];
    for prefix in PREFIXES_OF_THE_RUNTIME {
        let named = places
            .iter()
            .map(|(name, place)| (format!("{prefix}{name}"), text(place)));
        settings.extend(named);
    }
    settings
}

/// An image as apptainer names it.
fn uri(image: &str) -> String {
    if is_source(image) {
        image.to_owned()
    } else {
        format!("docker://{image}")
    }
}

/// The source and the target of each of the job's mounts, and whether it is read-only. apptainer
/// and enroot resolve them as the job's user.
pub(super) fn seen(
    wanted: &ContainerSpec,
    here: &Path,
) -> impl Iterator<Item = (String, String, bool)> {
    let directories = wanted.directories.iter();
    let directories = directories.map(|path| (path.to_string(), path.to_string(), false));
    let views = wanted
        .views
        .iter()
        .map(|view| (text(&view.source), text(&view.target), false));
    let tools = text(&wanted.tools.dir);
    let cache =
        (wanted.cache.as_ref()).map(|it| (text(&here.join(CACHE)), it.target.to_string(), false));
    directories
        .chain(views)
        .chain(cache)
        .chain([(tools.clone(), tools, true)])
}

/// The arguments that start a container.
fn exec_arguments(wanted: &ContainerSpec, here: &Path) -> Vec<String> {
    let mut words: Vec<String> = [
        "exec",
        "--writable",
        "--no-privs",
        "--cleanenv",
        "--no-mount",
        HIDDEN,
        "--pwd",
        "/",
    ]
    .map(str::to_owned)
    .to_vec();
    let of_site = wanted
        .extras
        .mounts
        .iter()
        .map(|mount| (mount.source.clone(), mount.target.clone(), mount.read_only));
    for (source, target, read_only) in of_site.chain(seen(wanted, here)) {
        let how = if read_only { ",ro" } else { "" };
        // As a line of CSV, in which quotes keep a comma.
        let [source, target] = [source, target].map(|path| path.replace('"', "\"\""));
        let mount = format!("type=bind,\"source={source}\",\"destination={target}\"{how}");
        words.extend(["--mount".to_owned(), mount]);
    }
    if wanted.gpus {
        words.push("--nv".to_owned());
    }
    words.push(text(&here.join(ROOT)));
    // With `-p`, bash does not read the image's `BASH_ENV`.
    words.extend(["/bin/bash", "-pc", preload::SCRIPT, "bash"].map(str::to_owned));
    words.extend(first_process(&wanted.tools));
    words.push(ATTENDED.to_owned());
    words
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::os::user::Credentials;
    use crate::process::tools::Tools;

    pub(in super::super) fn wanted(image: &str) -> ContainerSpec {
        ContainerSpec {
            name: "trainyard-n-1-u-1".into(),
            image: image.into(),
            login: None,
            access: crate::container::ImageAccess::default(),
            user: Credentials {
                uid: 990,
                gid: 991,
                groups: Vec::new(),
            },
            account: None,
            cache: None,
            shm_size: "16gb".into(),
            directories: vec!["/d/a, b".into()],
            replaceable: None,
            views: Vec::new(),
            tools: Tools {
                dir: "/d/tools".into(),
                loader: None,
                original: None,
            },
            gpus: true,
            own_gpus: None,
            fabric: true,
            extras: Default::default(),
        }
    }

    #[test]
    fn an_image_comes_from_a_registry_or_says_from_where() {
        let docker = "docker://docker.io/library/ubuntu";
        assert_eq!(uri("docker.io/library/ubuntu"), docker);
        assert_eq!(uri("oras://host/x"), "oras://host/x");
    }

    #[test]
    fn a_container_sees_the_directories_of_its_job() {
        let wanted = wanted("docker.io/library/ubuntu");
        assert_eq!(
            exec_arguments(&wanted, Path::new("/d/c")).join(" "),
            "exec --writable --no-privs --cleanenv --no-mount home,tmp,cwd,hostfs --pwd / \
             --mount type=bind,\"source=/d/a, b\",\"destination=/d/a, b\" \
             --mount type=bind,\"source=/d/tools\",\"destination=/d/tools\",ro --nv /d/c/root \
             /bin/bash -pc SCRIPT bash /d/tools/trainyard-agent hold attended"
                .replace("SCRIPT", preload::SCRIPT)
        );
    }
}
