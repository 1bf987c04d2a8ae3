//! Installs this program where the processes of jobs can run it, also in containers. `trainyard-run` starts this copy.
//!
//! A container has a different C library or none, so the copy includes the program's loader and libraries. The directory contains nothing
//! else and nothing secret, and every user of the host may read it.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};

use crate::layout::environment::quote;

/// This program, whatever an upgrade does to its file.
const SELF: &str = "/proc/self/exe";
const PROGRAM: &str = "trainyard-agent";

/// Where the program lies for jobs, and how it is started from there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tools {
    /// The directory; containers see it at the same path.
    pub dir: PathBuf,
    /// File name of the loader; `None`: the program needs none.
    pub loader: Option<String>,
}

impl Tools {
    /// Brings the directory up to date. To be called once, when the agent starts.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn install(dir: PathBuf) -> io::Result<Tools> {
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        place(Path::new(SELF), &dir.join(PROGRAM))?;
        let mut loader = None;
        for library in libraries(&fs::read_to_string("/proc/self/maps")?) {
            let Some(name) = library.file_name().and_then(|name| name.to_str()) else {
                continue;
            };
            place(&library, &dir.join(name))?;
            if name.starts_with("ld-") {
                loader = Some(name.to_owned());
            }
        }
        Ok(Tools { dir, loader })
    }

    /// Words for a shell that start the program.
    #[must_use]
    pub fn command(&self) -> String {
        let dir = quote(&self.dir.to_string_lossy());
        match &self.loader {
            Some(loader) => format!("{dir}/{loader} --library-path {dir} {dir}/{PROGRAM}"),
            None => format!("{dir}/{PROGRAM}"),
        }
    }
}

/// The shared libraries that a process has mapped, by its `maps`.
fn libraries(maps: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = maps
        .lines()
        .filter_map(|line| line.find('/').map(|at| Path::new(&line[at..])))
        .filter(|path| {
            let name = path.file_name().map(|name| name.to_string_lossy());
            name.is_some_and(|name| name.contains(".so"))
        })
        .map(Path::to_owned)
        .collect();
    found.sort();
    found.dedup();
    found
}

/// Puts a file there by a link, or by a copy from another file system. A process may run the older one: it is replaced, never
/// written to.
fn place(from: &Path, to: &Path) -> io::Result<()> {
    let source = fs::metadata(from)?;
    if fs::metadata(to).is_ok_and(|there| is_same(&source, &there)) {
        return Ok(());
    }
    let beside = to.with_extension("new");
    let _ = fs::remove_file(&beside);
    let linked = nix::unistd::linkat(
        AT_FDCWD,
        from,
        AT_FDCWD,
        &beside,
        AtFlags::AT_SYMLINK_FOLLOW,
    );
    if linked.is_err() {
        fs::copy(from, &beside)?;
        fs::set_permissions(&beside, fs::Permissions::from_mode(0o755))?;
        fs::File::options()
            .write(true)
            .open(&beside)?
            .set_modified(source.modified()?)?;
    }
    fs::rename(&beside, to)
}

fn is_same(a: &fs::Metadata, b: &fs::Metadata) -> bool {
    let inode = (a.dev(), a.ino()) == (b.dev(), b.ino());
    inode || (a.len() == b.len() && a.mtime() == b.mtime() && a.mtime_nsec() == b.mtime_nsec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_runs_with_the_libraries_that_lie_beside_it() {
        let root = tempfile::tempdir().unwrap();
        let tools = Tools::install(root.path().join("to ols")).unwrap();
        assert_eq!(Tools::install(tools.dir.clone()).unwrap(), tools);
        // This test is the program here: it lists its tests and ends.
        let list = format!("{} --list", tools.command());
        let output = std::process::Command::new("/bin/sh")
            .args(["-c", &list])
            .env_clear()
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("the_program_runs_with"), "{output:?}");
    }

    #[test]
    fn libraries_are_what_is_mapped_and_called_so() {
        let maps = "5581-5582 r--p 0000 fe:00 12  /usr/bin/agent\n\
            7f01-7f02 r--p 0000 fe:00 13  /lib/x86_64-linux-gnu/libc.so.6\n\
            7f02-7f03 r-xp 0000 fe:00 13  /lib/x86_64-linux-gnu/libc.so.6\n\
            7f04-7f05 r--p 0000 fe:00 14  /lib64/ld-linux-x86-64.so.2\n\
            7ffc-7ffd rw-p 0000 00:00 0   [stack]\n";
        let expected = [
            "/lib/x86_64-linux-gnu/libc.so.6",
            "/lib64/ld-linux-x86-64.so.2",
        ];
        assert_eq!(libraries(maps), expected.map(PathBuf::from));
    }
}
