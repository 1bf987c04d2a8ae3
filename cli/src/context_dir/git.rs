//! Asks git which files a repository tracks and where its exclude files are. Without git, no file counts as tracked and the exclude
//! files are looked up in their usual locations.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::output::console::note;

/// Whether `dir` is the root of a repository, a submodule or a linked worktree.
pub(super) fn is_repository(dir: &Path) -> bool {
    dir.join(".git").exists()
}

/// The tracked files below `dir`, each joined to `dir`.
pub(super) fn tracked_files(dir: &Path) -> Vec<PathBuf> {
    let Ok(output) = command(dir).args(["ls-files", "-z"]).output() else {
        return Vec::new();
    };
    if !output.status.success() {
        note(&format!(
            "warning: --context: `git ls-files` failed in {}, so tracked files that match an ignore pattern are left out: {}",
            dir.display(),
            String::from_utf8_lossy(&output.stderr)
                .lines()
                .next()
                .unwrap_or_default()
        ));
    }
    let names = output
        .stdout
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    names
        .map(|name| dir.join(OsStr::from_bytes(name)))
        .collect()
}

/// The user's global exclude file and the repository's `info/exclude`, in order of increasing precedence.
pub(super) fn exclude_files(repository: &Path) -> impl Iterator<Item = PathBuf> {
    let ask = |args: [&str; 3]| {
        let output = command(repository).args(args).output().ok();
        let Output { stdout, .. } = output.filter(|output| output.status.success())?;
        Some(repository.join(OsStr::from_bytes(stdout.strip_suffix(b"\n")?)))
    };
    let global = ask(["config", "--path", "core.excludesFile"])
        .or_else(ignore::gitignore::gitconfig_excludes_path);
    let local = ask(["rev-parse", "--git-path", "info/exclude"])
        .unwrap_or_else(|| repository.join(".git/info/exclude"));
    global.into_iter().chain([local])
}

/// A git command for the repository that contains `dir`.
pub(super) fn command(dir: &Path) -> Command {
    let mut git = Command::new("git");
    // Reading the index must not start a program that the repository's configuration names.
    git.current_dir(dir).args(["-c", "core.fsmonitor="]);
    // Git sets these for its hooks, where they may name another repository.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        git.env_remove(variable);
    }
    git
}
