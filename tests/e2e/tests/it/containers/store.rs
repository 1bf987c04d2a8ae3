//! Test images in podman's store.

use std::path::Path;
use std::process::Command;

use trainyard_e2e::output;

use super::data;

/// As the agent calls it, on a host without systemd too.
fn podman_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("podman");
    if !Path::new("/run/systemd/system").exists() {
        command.arg("--cgroup-manager=cgroupfs");
    }
    command.args(arguments);
    command
}

pub(crate) fn podman(arguments: &[&str]) -> String {
    output(&mut podman_command(arguments)).unwrap()
}

/// podman's listings fail if another test removes an image or a container meanwhile.
fn podman_list(arguments: &[&str]) -> String {
    let listed = (0..10).find_map(|_| output(&mut podman_command(arguments)).ok());
    listed.unwrap_or_else(|| podman(arguments))
}

/// An image in podman's store, for one test.
pub(crate) struct Image(pub(crate) String);

impl Image {
    /// Of these files, and those of Debian packages.
    pub(crate) fn make(name: &str, files: &[&str], packages: &[&str]) -> Image {
        Image::with_variables(name, files, packages, "")
    }

    /// The same with environment variables: `NAME=VALUE`, separated by spaces.
    pub(crate) fn with_variables(
        name: &str,
        files: &[&str],
        packages: &[&str],
        variables: &str,
    ) -> Image {
        Image::with_setting(name, files, packages, ("IMAGE_ENV", variables))
    }

    /// The same with one of the variables that `make-image` reads.
    pub(super) fn with_setting(
        name: &str,
        files: &[&str],
        packages: &[&str],
        setting: (&str, &str),
    ) -> Image {
        let image = format!("localhost/trainyard-test-{name}:{}", std::process::id());
        let mut command = Command::new(data("make-image"));
        command.env(setting.0, setting.1);
        command.arg(&image).args(files).arg("--").args(packages);
        output(&mut command).unwrap();
        Image(image)
    }

    /// The names of the images that agents have prepared from this one.
    pub(super) fn prepared(&self) -> Vec<String> {
        let format = "{{.Id}} {{.Repository}}:{{.Tag}}";
        let listed = podman_list(&["images", "--no-trunc", "--format", format]);
        let images = listed.lines().filter_map(|line| line.split_once(' '));
        let own = images.clone().find(|(_, name)| *name == self.0);
        let id = own.map_or("", |(id, _)| id.trim_start_matches("sha256:"));
        let prefix = format!("localhost/trainyard-prepared:{id:.32}-");
        let names = images.map(|(_, name)| name.to_owned());
        names.filter(|name| name.starts_with(&prefix)).collect()
    }

    /// How many containers podman has of it.
    pub(crate) fn containers(&self) -> usize {
        let names = [self.prepared(), vec![self.0.clone()]].concat();
        let all = podman_list(&["ps", "--all", "--format", "{{.Image}}"]);
        all.lines()
            .filter(|line| names.iter().any(|it| it == line))
            .count()
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        for name in self.prepared() {
            podman(&["image", "rm", "--force", &name]);
        }
        podman(&["image", "rm", "--force", &self.0]);
    }
}
