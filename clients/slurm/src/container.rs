//! The `--container-*` options of pyxis, for `sbatch`, `salloc` and `srun`.

use std::path::{Component, Path, PathBuf};

use trainyard_proto::v1::{RegistryLogin, StepContainer, StepMount};
use trainyard_runtime::registry_logins;
use trainyard_shared::validate;

use crate::error::Error;
use crate::getopt::{Command, Given, Opt, Parsed};
use crate::output;

#[rustfmt::skip]
pub(crate) const OPTIONS: &[Opt] = &[
    // The node pulls `[docker://][USER@][REGISTRY#]IMAGE[:TAG]` and ignores `USER`.
    // Bindings apply to the form `REGISTRY/IMAGE:TAG`. The job's user must be able to read a
    // file. A `.sif` file needs apptainer, and a squashfs file needs enroot; on other nodes, bind
    // its absolute path to an image.
    Opt::value("container-image", "[REGISTRY#]IMAGE").works("Run in a container of this image or image file"),
    // The job's user opens `SRC`, which may be relative and is the default for `DST`. `DST` must
    // not be `/`, be in `/proc`, or hide the job's directory. Join flags with `+`: `ro`, `rw`, and
    // those that name the default, such as `rbind`, `rprivate` and `x-create=dir`.
    Opt::value("container-mounts", "SRC[:DST[:ro]],...").works("Mount directories and files of the host in the container"),
    Opt::value("container-workdir", "PATH").works("Working directory in the container; default: the image's"),
    // It stays until the job ends or is requeued. A step without mounts gets those of the latest
    // step that had any. The suffixes `:auto`, `:create`, `:exec` and `:no_exec` have no effect.
    Opt::value("container-name", "NAME").works("Keep the container for later steps, or enter the one with this name"),
    Opt::value("container-env", "NAME,...").works("Environment variables that take precedence over the image's"),
    Opt::flag("container-mount-home").works("Mount the home directory (default)"),
    Opt::flag("no-container-mount-home").works("Do not mount the home directory"),
    // The entry point runs for each task and for a script, and gets the command as its arguments.
    Opt::flag("container-entrypoint").works("Run the command by the image's entry point"),
    Opt::flag("no-container-entrypoint").works("Do not run the entry point (default)"),
    // A Trainyard extension.
    Opt::flag("no-registry-login").works("Do not send your login for the image's registry"),
    // The job's user can always add and replace files in the container.
    Opt::flag("container-writable").no_effect(),
    // This is always the case.
    Opt::flag("no-container-remap-root").no_effect(),
    // The entry point's output is always that of the task.
    Opt::flag("container-entrypoint-log").no_effect(),
    Opt::flag("container-remap-root").warns("tasks run as the job's user, who can read and replace all files of the image, but does not have user ID 0"),
    Opt::flag("container-readonly").warns("the container is writable, and changes to it are discarded with it"),
    Opt::value("container-save", "PATH").refused("build the image with podman, docker or enroot"),
    Opt::value("container-unshare", "NAMESPACES").refused("containers use the host's network and host name"),
];

/// The options that `PYXIS_CONTAINER_*` variables set.
const VARIABLES: Command = Command {
    usage: "",
    about: "",
    options: &[&[
        Opt::value("container-image", "").env(&["IMAGE"]),
        Opt::value("container-mounts", "").env(&["MOUNTS"]),
        Opt::value("container-workdir", "").env(&["WORKDIR"]),
        Opt::value("container-name", "").env(&["NAME"]),
        Opt::value("container-env", "").env(&["ENV"]),
    ]],
    permute: false,
};

/// Mount flags that need no action: mounts are recursive, their mount points are created, and none
/// propagates to the host.
const IMPLIED_FLAGS: &str =
    "bind rbind private rprivate slave rslave x-create=auto x-create=dir x-create=file";

/// The container that the options ask for, if any. `layers` have the lowest precedence first.
/// Relative paths start in the current directory.
pub(crate) fn from_layers(layers: &[&Parsed]) -> Result<Option<StepContainer>, Error> {
    let variables = VARIABLES.read_variables("PYXIS_CONTAINER_", |name| std::env::var_os(name))?;
    let layers = [&[&variables], layers].concat();
    let directory = std::env::current_dir().unwrap_or_default();
    let container = parse(&layers, &directory)?;
    if container.is_none() {
        let needs_image = ["container-mounts", "container-workdir", "container-env"];
        for name in needs_image
            .iter()
            .filter(|name| layers.iter().any(|it| it.has(name)))
        {
            output::warn(format!(
                "--{name} is ignored: it needs --container-image or --container-name"
            ));
        }
    }
    Ok(container)
}

/// The user's logins for the images of these containers. Says which they are.
pub(crate) fn logins<'c>(
    containers: impl IntoIterator<Item = &'c StepContainer>,
    is_quiet: bool,
) -> Vec<RegistryLogin> {
    let found = registry_logins::of_user(containers.into_iter().map(|container| &container.image));
    found.warnings.into_iter().for_each(output::warn);
    (found.remarks.into_iter().filter(|_| !is_quiet)).for_each(output::note);
    found.logins
}

/// Lists add up within a layer, and replace those of earlier layers.
fn parse(layers: &[&Parsed], directory: &Path) -> Result<Option<StepContainer>, Error> {
    let mut container = StepContainer::default();
    for layer in layers {
        if layer.has("container-mounts") {
            container.mounts.clear();
        }
        if layer.has("container-env") {
            container.keep_variables = layer.list("container-env")?;
        }
        for given in &layer.options {
            apply(given, directory, &mut container)?;
        }
    }
    if container.image.is_empty() && container.name.is_empty() {
        return Ok(None);
    }
    let Some(violation) = validate::step_container(&container).into_iter().next() else {
        return Ok(Some(container));
    };
    let (option, part) = match violation.field.as_str() {
        "image" => ("image", ""),
        "name" => ("name", ""),
        "workingDirectory" => ("workdir", ""),
        field if field.starts_with("keepVariables") => ("env", ""),
        field if field.ends_with("target") => ("mounts", "the destination "),
        _ => ("mounts", ""),
    };
    Err(Error::usage(format!(
        "invalid value for --container-{option}: {part}{}",
        violation.message
    )))
}

fn apply(given: &Given, directory: &Path, container: &mut StepContainer) -> Result<(), Error> {
    match given.name {
        "container-image" => container.image = given.parse(|text| image(text, directory))?,
        "container-name" => container.name = given.parse(name)?,
        "container-workdir" => given.text()?.clone_into(&mut container.working_directory),
        "container-mount-home" => container.mount_home = Some(true),
        "no-container-mount-home" => container.mount_home = Some(false),
        "container-entrypoint" => container.entrypoint = true,
        "no-container-entrypoint" => container.entrypoint = false,
        "container-mounts" => {
            let mounts = given.parse(|text| {
                let items = text
                    .split(',')
                    .map(str::trim)
                    .filter(|item| !item.is_empty());
                items
                    .map(|item| mount(item, directory))
                    .collect::<Result<Vec<_>, _>>()
            })?;
            container.mounts.extend(mounts);
        }
        _ => {}
    }
    Ok(())
}

/// Converts enroot's `[docker://][USER@][REGISTRY#]IMAGE[:TAG]` to a reference, and an image file
/// to its absolute path.
fn image(text: &str, directory: &Path) -> Result<String, String> {
    // An unset shell variable must not make the step run on the host.
    if text.is_empty() {
        return Err("expected an image".to_owned());
    }
    let is_file = [".sqsh", ".squashfs", ".sif"]
        .iter()
        .any(|suffix| text.ends_with(suffix));
    if is_file || text.starts_with(['/', '.']) {
        return absolute(text, directory);
    }
    let text = text.strip_prefix("docker://").unwrap_or(text);
    // The login for the registry has the user name.
    let text = match text.split_once('@') {
        Some((user, rest)) if !user.contains(['#', '/']) && !rest.starts_with("sha256:") => rest,
        _ => text,
    };
    // enroot takes a digest in place of the tag.
    let text = text.replace(":sha256:", "@sha256:");
    Ok(match text.split_once('#') {
        Some(("docker.io" | "registry-1.docker.io" | "index.docker.io", path)) => path.to_owned(),
        Some((registry, path)) if registry.contains(['.', ':']) || registry == "localhost" => {
            format!("{registry}/{path}")
        }
        // Without a port, this host name would be read as an account on Docker Hub.
        Some((registry, path)) => format!("{registry}:443/{path}"),
        None => text,
    })
}

fn name(text: &str) -> Result<String, String> {
    match text.split_once(':').unwrap_or((text, "auto")) {
        ("", _) => Err("expected a name".to_owned()),
        (name, "auto" | "create" | "exec" | "no_exec") => Ok(name.to_owned()),
        _ => Err("expected NAME or NAME:auto, :create, :exec or :no_exec".to_owned()),
    }
}

/// `SOURCE[:DESTINATION[:FLAG+FLAG]]`.
fn mount(text: &str, directory: &Path) -> Result<StepMount, String> {
    let mut parts = text.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    if matches!(source, "" | "tmpfs" | "umount") {
        return Err(format!("the source of {text} must be a path on the host"));
    }
    let source = absolute(source, directory)?;
    let target = match parts.next() {
        Some(target) if !target.is_empty() => target,
        _ => &source,
    };
    let target = without_dots(target);
    let mut read_only = false;
    for flag in parts.next().unwrap_or_default().split('+') {
        match flag {
            "ro" | "rw" => read_only = flag == "ro",
            _ if flag.is_empty() || IMPLIED_FLAGS.split(' ').any(|known| known == flag) => {}
            _ => {
                return Err(format!(
                    "the mount flag {flag} is not supported; use ro or rw"
                ));
            }
        }
    }
    Ok(StepMount {
        source,
        target,
        read_only,
    })
}

/// Keeps `..`, whose meaning depends on the links of the node.
fn absolute(path: &str, directory: &Path) -> Result<String, String> {
    let path: PathBuf = directory.join(path).components().collect();
    match path.to_str() {
        Some(text) if path.is_absolute() => Ok(text.to_owned()),
        _ => Err("the current directory is missing or not UTF-8; use an absolute path".to_owned()),
    }
}

fn without_dots(path: &str) -> String {
    let mut result = PathBuf::new();
    for component in Path::new(path).components() {
        match component {
            Component::ParentDir => drop(result.pop()),
            other => result.push(other),
        }
    }
    result.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAND: Command = Command {
        options: &[OPTIONS],
        ..VARIABLES
    };

    fn read(lines: &[&str]) -> Result<Option<StepContainer>, Error> {
        let layers: Vec<Parsed> = lines
            .iter()
            .map(|it| COMMAND.read_line(it).unwrap())
            .collect();
        parse(&Vec::from_iter(&layers), Path::new("/home/ann"))
    }

    fn mounts(lines: &[&str]) -> Vec<String> {
        let mounts = read(lines).unwrap().unwrap().mounts.into_iter();
        mounts
            .map(|it| format!("{} {} {}", it.source, it.target, it.read_only))
            .collect()
    }

    #[test]
    fn images_become_references_or_absolute_paths() {
        let hash = "0f".repeat(32);
        for (typed, expected) in [
            ("ubuntu:24.04", "ubuntu:24.04"),
            (
                "nvcr.io#nvidia/pytorch:25.01-py3",
                "nvcr.io/nvidia/pytorch:25.01-py3",
            ),
            ("docker://$oauthtoken@nvcr.io#nvidia/a", "nvcr.io/nvidia/a"),
            ("nvcr.io/nvidia/a:1", "nvcr.io/nvidia/a:1"),
            ("ann@team/a", "team/a"),
            ("docker.io#ubuntu", "ubuntu"),
            ("harbor#team/a", "harbor:443/team/a"),
            ("localhost#a:1", "localhost/a:1"),
            ("a@sha256:HASH", "a@sha256:HASH"),
            ("ann@host:5000#a:sha256:HASH", "host:5000/a@sha256:HASH"),
            ("./a+b", "/home/ann/a+b"),
            ("images/a#1.sqsh", "/home/ann/images/a#1.sqsh"),
            ("/images/a.sif", "/images/a.sif"),
        ] {
            let line = format!("--container-image={}", typed.replace("HASH", &hash));
            assert_eq!(
                read(&[&line]).unwrap().unwrap().image,
                expected.replace("HASH", &hash)
            );
        }
    }

    #[test]
    fn mounts_add_up_within_a_layer_and_replace_earlier_layers() {
        let first = "--container-name=a:exec --container-mounts=/a:/b:ro+rprivate,./c, --container-mounts ../d,.:/e/:rw";
        assert_eq!(
            mounts(&[first]),
            [
                "/a /b true",
                "/home/ann/c /home/ann/c false",
                "/home/ann/../d /home/d false",
                "/home/ann /e false"
            ]
        );
        assert_eq!(mounts(&[first, "--container-mounts=/f"]), ["/f /f false"]);
    }

    #[test]
    fn the_last_option_wins_and_only_an_image_or_a_name_makes_a_container() {
        let first =
            "--container-image=a --container-env=A,B --container-mount-home --container-workdir=/w";
        let container = read(&[first, "--no-container-mount-home --container-image=b"]);
        let expected = StepContainer {
            image: "b".into(),
            working_directory: "/w".into(),
            keep_variables: vec!["A".into(), "B".into()],
            mount_home: Some(false),
            ..StepContainer::default()
        };
        assert_eq!(container, Ok(Some(expected)));
        assert_eq!(
            read(&["--container-mounts=/a --no-container-mount-home"]),
            Ok(None)
        );
    }

    #[test]
    fn invalid_values_are_refused_with_the_name_of_the_option() {
        for option in [
            "--container-image=",
            "--container-image=dockerd://a",
            "--container-name=",
            "--container-name=a:b",
            "--container-workdir=relative",
            "--container-env=A=1",
            "--container-mounts=/a:b",
            "--container-mounts=/a:/b/..",
            "--container-mounts=:/b",
            "--container-mounts=tmpfs:/b",
            "--container-mounts=/a:/b:noexec",
        ] {
            let error = read(&["--container-image=a", option]).unwrap_err();
            let (name, _) = option.split_once('=').unwrap();
            assert!(error.message.contains(name), "{option}: {error:?}");
        }
    }
}
