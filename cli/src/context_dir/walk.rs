//! Lists the files of a context directory: the files that git would not ignore, adjusted by `.trainyardignore`.
//!
//! - `.gitignore` and `.trainyardignore` apply in the context directory and below it, also outside a repository. A deeper file takes
//!   precedence, and in the same directory `.trainyardignore` does. `.git` is never included.
//! - In a repository, the `.gitignore` files of parent directories, `.git/info/exclude` and the user's global excludes apply too.
//! - A file that git tracks is excluded only by `.trainyardignore`.
//! - If patterns from outside exclude the whole context directory, those that match every name in it are dropped. The others still apply,
//!   so that a `.env` stays on this machine.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::git;
use crate::error::Error;

/// A file or symbolic link that belongs to the context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ContextFile {
    /// Path relative to the context directory.
    pub(super) below: PathBuf,
    pub(super) size: u64,
    /// The target, if it is a symbolic link.
    pub(super) link: Option<PathBuf>,
}

/// The patterns of one ignore file.
struct IgnoreFile {
    /// The directory that the patterns are relative to.
    dir: PathBuf,
    patterns: Gitignore,
    /// Only `.trainyardignore` can exclude a tracked file.
    excludes_tracked: bool,
}

impl IgnoreFile {
    /// A missing file has no patterns. Patterns that would exclude any name in the directory `spared` are dropped.
    fn read(file: &Path, dir: &Path, spared: Option<&Path>) -> Self {
        let text = std::fs::read(file).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let any_name =
            spared.and_then(|spared| Some(spared.strip_prefix(dir).ok()?.join("any name")));
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| {
            any_name
                .as_ref()
                .is_none_or(|name| !compile([*line]).matched(name, true).is_ignore())
        });
        Self {
            dir: dir.to_owned(),
            patterns: compile(lines),
            excludes_tracked: file.ends_with(".trainyardignore"),
        }
    }
}

fn compile<'a>(lines: impl IntoIterator<Item = &'a str>) -> Gitignore {
    let mut builder = GitignoreBuilder::new(".");
    builder.allow_unclosed_class(false);
    for line in lines {
        // The crate reads `{a,b}` as alternatives, and git does not.
        let line = line.replace("\\{", "{").replace("\\}", "}");
        // As in git, an invalid pattern matches nothing.
        let _ = builder.add_line(None, &line.replace('{', "\\{").replace('}', "\\}"));
    }
    builder.build().unwrap_or_else(|_| Gitignore::empty())
}

/// The state of one traversal. All paths are absolute.
struct Walk<'a> {
    root: &'a Path,
    /// The ignore files that apply to the current directory, in order of increasing precedence.
    ignore_files: Vec<IgnoreFile>,
    tracked: BTreeSet<PathBuf>,
    files: Vec<ContextFile>,
}

impl<'a> Walk<'a> {
    /// Starts with the patterns from outside `root`. With `spare_root`, none of them can exclude everything in it.
    fn new(root: &'a Path, spare_root: bool) -> Self {
        let mut walk = Self {
            root,
            ignore_files: Vec::new(),
            tracked: BTreeSet::new(),
            files: Vec::new(),
        };
        if let Some(repository) = root.ancestors().find(|dir| git::is_repository(dir)) {
            let spared = spare_root.then_some(root);
            walk.add_repository(repository, root, spared);
            let parents: Vec<&Path> = root
                .ancestors()
                .skip(1)
                .take_while(|dir| dir.starts_with(repository))
                .collect();
            for dir in parents.into_iter().rev() {
                walk.ignore_files
                    .push(IgnoreFile::read(&dir.join(".gitignore"), dir, spared));
            }
        }
        walk
    }

    /// Adds the exclude files of a repository, and its tracked files below `dir`.
    fn add_repository(&mut self, repository: &Path, dir: &Path, spared: Option<&Path>) {
        self.tracked.extend(git::tracked_files(dir));
        let excludes =
            git::exclude_files(repository).map(|file| IgnoreFile::read(&file, repository, spared));
        self.ignore_files.extend(excludes);
    }

    /// Whether the last matching pattern excludes `path`. For a tracked path, git's own exclusions are skipped.
    fn is_ignored(&self, path: &Path, is_dir: bool, is_tracked: bool) -> bool {
        let verdict = |file: &IgnoreFile| {
            let relative = path
                .strip_prefix(&file.dir)
                .ok()
                .filter(|_| path != file.dir)?;
            match file.patterns.matched(relative, is_dir) {
                Match::Ignore(_) if file.excludes_tracked || !is_tracked => Some(true),
                Match::Whitelist(_) => Some(false),
                Match::Ignore(_) | Match::None => None,
            }
        };
        self.ignore_files
            .iter()
            .rev()
            .find_map(verdict)
            .unwrap_or(false)
    }

    /// Whether git tracks `path` or a file below it.
    fn is_tracked(&self, path: &Path) -> bool {
        let mut following = self.tracked.range(path.to_owned()..);
        following.next().is_some_and(|file| file.starts_with(path))
    }

    /// Collects the files below `dir`. `only_tracked`: the directory is ignored, but contains tracked files.
    fn visit(&mut self, dir: &Path, only_tracked: bool) -> Result<(), Error> {
        let inherited = self.ignore_files.len();
        if dir != self.root && git::is_repository(dir) {
            self.add_repository(dir, dir, None);
        }
        for name in [".gitignore", ".trainyardignore"] {
            self.ignore_files
                .push(IgnoreFile::read(&dir.join(name), dir, None));
        }
        for entry in std::fs::read_dir(dir).map_err(|error| failed(dir, &error))? {
            let path = entry.map_err(|error| failed(dir, &error))?.path();
            let status = path
                .symlink_metadata()
                .map_err(|error| failed(&path, &error))?;
            let is_ignored = only_tracked || self.is_ignored(&path, status.is_dir(), false);
            let is_kept = !is_ignored
                || self.is_tracked(&path) && !self.is_ignored(&path, status.is_dir(), true);
            if !is_kept || path.ends_with(".git") {
                continue;
            }
            if status.is_dir() {
                self.visit(&path, is_ignored)?;
            } else if status.is_file() || status.is_symlink() {
                let link = status.is_symlink().then(|| path.read_link()).transpose();
                self.files.push(ContextFile {
                    below: path.strip_prefix(self.root).unwrap_or(&path).to_owned(),
                    size: if status.is_file() { status.len() } else { 0 },
                    link: link.map_err(|error| failed(&path, &error))?,
                });
            }
        }
        self.ignore_files.truncate(inherited);
        Ok(())
    }

    fn into_files(mut self) -> Result<Vec<ContextFile>, Error> {
        self.visit(self.root, false)?;
        self.files.sort_by(|a, b| a.below.cmp(&b.below));
        Ok(self.files)
    }
}

/// The files of the context directory `root`, sorted by path.
pub(super) fn walk(root: &Path) -> Result<Vec<ContextFile>, Error> {
    let root = root.canonicalize().map_err(|error| failed(root, &error))?;
    let like_git = Walk::new(&root, false);
    if !root
        .ancestors()
        .any(|dir| like_git.is_ignored(dir, true, false))
    {
        let files = like_git.into_files()?;
        // A pattern such as `scratch/*` excludes the content without matching the directory.
        if !files.is_empty() {
            return Ok(files);
        }
    }
    Walk::new(&root, true).into_files()
}

/// The error for a path that cannot be read or written.
pub(super) fn failed(path: &Path, error: &io::Error) -> Error {
    Error::failure(format!("--context: {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_git_ignores_stays_here() {
        let place = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = place.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write(
            ".gitignore",
            "*.pyc\n/data/\n!keep.pyc\n# none\nlogs/*.txt\nbuild/\n",
        );
        write(".trainyardignore", "notes.md\n");
        write("sub/.gitignore", "/only-here\n");
        for path in [
            "train.py",
            "a.pyc",
            "deep/b.pyc",
            "keep.pyc",
            "data/big",
            "sub/data/small",
            "logs/1.txt",
            "logs/x/2.txt",
            "deep/build/x",
            "notes.md",
            "sub/only-here",
            "deep/only-here",
            ".git/config",
        ] {
            write(path, "x");
        }
        let found = walk(place.path()).unwrap();
        let found: Vec<&str> = found
            .iter()
            .map(|file| file.below.to_str().unwrap())
            .collect();
        assert_eq!(
            found,
            [
                ".gitignore",
                ".trainyardignore",
                "deep/only-here",
                "keep.pyc",
                "logs/x/2.txt",
                "sub/.gitignore",
                "sub/data/small",
                "train.py",
            ]
        );
    }

    fn write(dir: &Path, path: &str, text: &str) {
        let path = dir.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn run_git(dir: &Path, args: &str) -> String {
        let output = git::command(dir).args(args.split(' ')).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A repository with this `.gitignore` and these files, which are separated by spaces.
    fn repository(gitignore: &str, files: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        run_git(dir.path(), "init -q");
        run_git(dir.path(), "config core.excludesFile .git/global");
        write(dir.path(), ".gitignore", gitignore);
        files
            .split(' ')
            .for_each(|file| write(dir.path(), file, "x"));
        dir
    }

    fn names(dir: &Path) -> Vec<String> {
        let files = walk(dir).unwrap().into_iter();
        files.map(|file| file.below.display().to_string()).collect()
    }

    fn assert_same_as_git(dir: &Path) {
        let listed = run_git(dir, "ls-files -z --cached --others --exclude-standard");
        let mut expected: Vec<&str> = listed.split_terminator('\0').collect();
        expected.sort_by_key(|name| Path::new(*name));
        assert_eq!(names(dir), expected);
    }

    #[test]
    fn the_files_are_those_that_git_lists() {
        let repository = repository(
            "\u{feff}.env\r\n.venv/\n/a/b/anchored\nrun[[:digit:]]\n\\[x]\n*.{c,h}\n{{name}}\nopen[\n*.log\nout/\n\\#note\n!wanted.tmp\n",
            "top.py a/b/train.py a/b/.env a/b/.venv/lib a/b/anchored a/b/c/anchored a/b/run1 a/b/runx a/b/[x] a/b/x a/b/m.c a/b/m.{c,h} \
             a/b/{{name}} a/b/name a/b/open[ a/b/1.log a/b/kept.log a/b/tracked.log a/b/out/tracked a/b/out/other a/b/out/kept.log \
             a/b/#note a/b/local a/b/x.tmp a/b/wanted.tmp a/b/middle",
        );
        let dir = repository.path();
        write(dir, "a/.gitignore", "!kept.log\nb/middle\n");
        write(dir, ".git/info/exclude", "local\n");
        write(dir, ".git/global", "*.tmp\n");
        run_git(dir, "add -f a/b/tracked.log a/b/out/tracked");
        for context in ["", "a", "a/b", "a/b/c/.."] {
            assert_same_as_git(&dir.join(context));
        }
        assert_eq!(
            names(&dir.join("a/b")).join(" "),
            "c/anchored kept.log m.c name open[ out/tracked runx tracked.log train.py wanted.tmp x"
        );
    }

    #[test]
    fn a_list_of_allowed_names_applies_in_a_subdirectory() {
        let repository = repository("*\n!*/\n!*.py\n", "src/a.py src/data.bin");
        assert_same_as_git(&repository.path().join("src"));
    }

    #[test]
    fn a_linked_worktree_uses_the_excludes_of_its_repository() {
        let repository = repository("", "a.py");
        let dir = repository.path();
        write(dir, ".git/info/exclude", "local\n");
        run_git(dir, "add .");
        run_git(
            dir,
            "-c user.name=t -c user.email=t@example.org -c commit.gpgSign=false commit -qm first",
        );
        run_git(dir, "worktree add -q linked");
        write(dir, "linked/local", "x");
        assert_same_as_git(&dir.join("linked"));
    }

    #[test]
    fn trainyardignore_overrides_git() {
        let repository = repository(
            "*.pt\nout/\n",
            "a.py big.csv init.pt other.pt out/a out/b.csv",
        );
        let dir = repository.path();
        run_git(dir, "add -f big.csv out");
        write(dir, ".trainyardignore", "*.csv\n!init.pt\n.*ignore\n");
        assert_eq!(names(dir), ["a.py", "init.pt", "out/a"]);
    }

    #[test]
    fn a_nested_repository_keeps_its_tracked_files() {
        let repository = repository("*.txt\n", "lib/tracked.txt lib/other.txt");
        let nested = repository.path().join("lib");
        run_git(&nested, "init -q");
        run_git(&nested, "add tracked.txt");
        assert_eq!(names(repository.path()), [".gitignore", "lib/tracked.txt"]);
    }

    #[test]
    fn an_ignored_context_directory_is_not_empty() {
        for pattern in ["scratch/", "scratch/**", "scratch/try/*", "try", "/*", "*"] {
            let repository = repository(
                &format!(".env\n{pattern}\n"),
                "scratch/try/a.py scratch/try/lib/b.py scratch/try/.env",
            );
            let context = repository.path().join("scratch/try");
            assert_eq!(names(&context), ["a.py", "lib/b.py"], "{pattern}");
        }
    }
}
