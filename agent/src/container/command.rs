//! Commands that run programs of the host for a container, as root or as the job's user.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use crate::os::user::Credentials;

/// Where programs are looked for.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Where the image is mounted in the directory of an apptainer or enroot container. enroot calls it
/// the container's name.
pub(super) const ROOT: &str = "root";
/// The directory of such a container that belongs to the job's user.
pub(super) const FILES: &str = "files";
/// Where the cache is mounted in the directory of such a container.
pub(super) const CACHE: &str = "cache";
/// Gives the container shared memory of its own; the host's `/dev` is seen in there, with what is
/// mounted on it.
const SHARED_MEMORY: &str = r#"mount -t tmpfs -o "$0" shm /dev/shm && exec "$@""#;

/// Mounts the files of the container whose directory is the working directory: an overlay of the
/// unpacked image, or the container's own copy; and the cache. The overlay is `volatile`, because
/// its unmount would otherwise sync the whole disk.
const CONTAINER_FILES: &str = r#"cd private || exit
if [ -L lower ]; then
    rm -rf work/work
    mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,index=off,redirect_dir=on,volatile overlay ../root
else
    mount --bind tree ../root
fi || exit
if [ -L kept-cache ]; then mount --bind kept-cache ../cache || exit; fi
cd / && "#;

/// A program of the host, as runtimes need it.
pub(super) fn plain(program: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", PATH)
        // Registry credentials are found there.
        .env("HOME", "/root")
        .current_dir("/")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// The beginning of a command that runs a program of the host as this user. `shm_size`: as jobs
/// give it.
pub(super) fn as_user(user: &Credentials, shm_size: &str) -> Command {
    after_script(SHARED_MEMORY, user, shm_size)
}

/// As [`as_user`], for a program that sees the files of the container with this directory. Only one
/// such program may run at a time.
pub(super) fn with_files(directory: &Path, user: &Credentials, shm_size: &str) -> Command {
    let mut command = after_script(&[CONTAINER_FILES, SHARED_MEMORY].concat(), user, shm_size);
    command.current_dir(directory);
    command
}

fn after_script(script: &str, user: &Credentials, shm_size: &str) -> Command {
    let groups: Vec<String> = user.groups.iter().map(ToString::to_string).collect();
    let groups = match groups.join(",") {
        none if none.is_empty() => "--clear-groups".to_owned(),
        groups => format!("--groups={groups}"),
    };
    let mut command = plain(Path::new("unshare"));
    command
        .args(["--mount", "--ipc", "--propagation", "slave"])
        .args(["sh", "-c", script, &shared_memory(shm_size)])
        .args(["setpriv", &groups])
        .arg(format!("--regid={}", user.gid))
        .arg(format!("--reuid={}", user.uid))
        .stdout(Stdio::null());
    command
}

/// How it is mounted.
fn shared_memory(size: &str) -> String {
    let size = size.to_ascii_lowercase();
    let size = match size.trim_end_matches('b') {
        "" => String::new(),
        size => format!(",size={size}"),
    };
    format!("nosuid,nodev,mode=1777{size}")
}

pub(super) fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Makes an empty directory this user's alone.
pub(super) fn give(directory: &Path, user: &Credentials) -> io::Result<()> {
    set_mode(directory, 0o700)?;
    chown(directory, Some(user.uid), Some(user.gid))
}

/// Creates a directory that only root can enter.
pub(super) fn make_private(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    set_mode(directory, 0o700)
}

pub(super) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    #[test]
    fn shared_memory_has_the_size_that_the_job_gives() {
        assert_eq!(shared_memory("16GB"), "nosuid,nodev,mode=1777,size=16g");
        assert_eq!(shared_memory("100m"), "nosuid,nodev,mode=1777,size=100m");
        assert_eq!(shared_memory(""), "nosuid,nodev,mode=1777");
    }

    /// The arguments.
    pub(in crate::container) fn line(command: &Command) -> String {
        let words = command.as_std().get_args().map(|word| word.to_str());
        words.map(Option::unwrap).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_program_runs_with_the_groups_of_the_user_alone() {
        for (groups, option) in [
            (Vec::new(), "--clear-groups"),
            (vec![991, 44], "--groups=991,44"),
        ] {
            let user = Credentials {
                uid: 990,
                gid: 991,
                groups,
            };
            let expected = format!("setpriv {option} --regid=991 --reuid=990");
            assert!(line(&as_user(&user, "")).ends_with(&expected));
        }
    }
}
