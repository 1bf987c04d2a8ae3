//! Decides whether a container's working directory is the image's or the host's.
//!
//! If the image has files at that path, the host's directory is not mounted over them. The image is
//! inspected with the rights of the job's user, because the user chose both the path and the image.

use std::path::Path;

use tokio::process::Command;

use super::command::{ROOT, with_files};
use super::runtime::ContainerSpec;
use crate::isolation::paths::UserPath;

/// Succeeds if the image's directory `$0` has files, or if the host has no directory `$1`.
const USES_IMAGE: &str = r#"[ -n "$(ls -A "$0/" 2>/dev/null)" ] || [ ! -e "$1" ]"#;

/// The working directory, if the image may supply it: no other directory that the container needs
/// from the host is at or below it. `others` are those directories.
pub(crate) fn replaceable(work_dir: &UserPath, others: &[UserPath]) -> Option<UserPath> {
    let is_related = |other: &UserPath| {
        other.starts_with(work_dir.clone()) || work_dir.starts_with(other.clone())
    };
    (!others.iter().any(is_related)).then(|| work_dir.clone())
}

/// For apptainer and enroot: a command that succeeds if `directory` must not be mounted into the
/// container whose directory is `here`.
pub(super) fn image_test(wanted: &ContainerSpec, here: &Path, directory: &UserPath) -> Command {
    let (mut command, root) = (with_files(here, &wanted.user, ""), here.join(ROOT));
    command.args(["sh", "-c", USES_IMAGE]);
    command.args([
        format!("{}{directory}", root.display()),
        directory.to_string(),
    ]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_holds_or_is_in_a_directory_of_the_job_is_the_hosts() {
        let others = ["/data/jobs/1".into(), "/home/ann/project/logs".into()];
        for (path, expected) in [
            ("/app", true),
            ("/home/ann/other", true),
            ("/home/ann/project", false),
            ("/data/jobs/1/context", false),
            ("/", false),
        ] {
            assert_eq!(
                replaceable(&path.into(), &others).is_some(),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn the_image_is_used_if_it_has_files_or_the_host_has_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("full/empty")).unwrap();
        for (image, host, expected) in [
            ("full", "full", true),
            ("full/empty", "full", false),
            ("missing", "full", false),
            ("full/empty", "missing", true),
        ] {
            let mut test = std::process::Command::new("sh");
            test.args(["-c", USES_IMAGE, image, host]).current_dir(&dir);
            assert_eq!(test.status().unwrap().success(), expected, "{image} {host}");
        }
    }
}
