//! Lists the files of a context directory: the files that git would not ignore, adjusted by
//! `.trainyardignore`.
//!
//! - `.gitignore` and `.trainyardignore` apply in the context directory and below it, also outside
//!   a repository. A deeper file takes precedence, and in the same directory `.trainyardignore`
//!   does. `.git` is never included.
//! - In a repository, the `.gitignore` files of parent directories, `.git/info/exclude` and the
//!   user's global excludes apply too.
//! - A file that git tracks is excluded only by `.trainyardignore`.
//! - If patterns from outside exclude the whole context directory, those that match every name in
//!   it are dropped. The others still apply, so that a `.env` stays on this machine.
//! - A relative link out of the directory is replaced with its content, if that fits. An absolute
//!   one may work on the nodes, and stays.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::git;
use crate::error::Error;
use crate::storage::tree::{self, Entry, Filter, Kind, failed};
use crate::storage::warnings::Warnings;

/// The patterns of one ignore file.
struct IgnoreFile {
    /// The directory that the patterns are relative to.
    dir: PathBuf,
    patterns: Gitignore,
    /// Only `.trainyardignore` can exclude a tracked file.
    excludes_tracked: bool,
}

impl IgnoreFile {
    /// A missing file has no patterns. Patterns that would exclude any name in the directory
    /// `spared` are dropped.
    fn read(file: &Path, dir: &Path, spared: Option<&Path>) -> Result<Self, Error> {
        let text = crate::input::read_patterns(file)?;
        let any_name =
            spared.and_then(|spared| Some(spared.strip_prefix(dir).ok()?.join("any name")));
        let lines = text.lines().filter(|line| {
            any_name
                .as_ref()
                .is_none_or(|name| !compile([*line]).matched(name, true).is_ignore())
        });
        Ok(Self {
            dir: dir.to_owned(),
            patterns: compile(lines),
            excludes_tracked: file.ends_with(".trainyardignore"),
        })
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
    /// For each open directory: the number of ignore files above it, and whether it is ignored and
    /// only contains tracked files.
    levels: Vec<(usize, bool)>,
}

impl<'a> Walk<'a> {
    /// Starts with the patterns from outside `root`. With `spare_root`, none of them can exclude
    /// everything in it.
    fn new(root: &'a Path, spare_root: bool) -> Result<Self, Error> {
        let mut walk = Self {
            root,
            ignore_files: Vec::new(),
            tracked: BTreeSet::new(),
            levels: Vec::new(),
        };
        if let Some(repository) = root.ancestors().find(|dir| git::is_repository(dir)) {
            let spared = spare_root.then_some(root);
            walk.add_repository(repository, root, spared)?;
            let parents: Vec<&Path> = root
                .ancestors()
                .skip(1)
                .take_while(|dir| dir.starts_with(repository))
                .collect();
            for dir in parents.into_iter().rev() {
                walk.ignore_files
                    .push(IgnoreFile::read(&dir.join(".gitignore"), dir, spared)?);
            }
        }
        Ok(walk)
    }

    /// Adds the exclude files of a repository, and its tracked files below `dir`.
    fn add_repository(
        &mut self,
        repository: &Path,
        dir: &Path,
        spared: Option<&Path>,
    ) -> Result<(), Error> {
        self.tracked.extend(git::tracked_files(dir));
        for file in git::exclude_files(repository) {
            self.ignore_files
                .push(IgnoreFile::read(&file, repository, spared)?);
        }
        Ok(())
    }

    /// Whether the last matching pattern excludes `path`. For a tracked path, git's own exclusions
    /// are skipped.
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

    /// Whether a pattern excludes `path` or the current directory.
    fn is_excluded(&self, path: &Path, is_dir: bool) -> bool {
        self.levels
            .last()
            .is_some_and(|(_, only_tracked)| *only_tracked)
            || self.is_ignored(path, is_dir, false)
    }
}

impl Filter for Walk<'_> {
    fn enter(&mut self, dir: &Path) -> Result<(), Error> {
        let only_tracked = dir != self.root && self.is_excluded(dir, true);
        self.levels.push((self.ignore_files.len(), only_tracked));
        if dir != self.root && git::is_repository(dir) {
            self.add_repository(dir, dir, None)?;
        }
        for name in [".gitignore", ".trainyardignore"] {
            self.ignore_files
                .push(IgnoreFile::read(&dir.join(name), dir, None)?);
        }
        Ok(())
    }

    fn leave(&mut self) {
        if let Some((inherited, _)) = self.levels.pop() {
            self.ignore_files.truncate(inherited);
        }
    }

    fn includes(&self, path: &Path, is_dir: bool) -> bool {
        !path.ends_with(".git")
            && (!self.is_excluded(path, is_dir)
                || self.is_tracked(path) && !self.is_ignored(path, is_dir, true))
    }
}

/// The entries of the context directory `root`, sorted by path. Links are replaced with their
/// content only while the files stay within `max_bytes`.
pub(super) fn walk(
    root: &Path,
    max_bytes: u64,
    warnings: &mut Warnings,
) -> Result<Vec<Entry>, Error> {
    let root = root.canonicalize().map_err(|error| failed(root, &error))?;
    let entries = not_ignored(&root, warnings)?;
    let mut room = max_bytes.saturating_sub(size(&entries));
    tree::adapt_links(&root, entries, warnings, |link, target, real, warnings| {
        // A parent of the context directory contains the link itself.
        if target.is_absolute() || root.starts_with(real) {
            return Ok(None);
        }
        let mut found = Warnings::default();
        // What cannot be read completely stays a link, which the warning names.
        let content = content_of(link, real, &mut found).unwrap_or_default();
        if content.is_empty() || size(&content) > room {
            return Ok(None);
        }
        room -= size(&content);
        warnings.append(found);
        Ok(Some(content))
    })
}

/// The entries that replace a link to `real`. Of the links out of a linked directory, only those to
/// files are followed.
fn content_of(link: &Entry, real: &Path, warnings: &mut Warnings) -> Result<Vec<Entry>, Error> {
    let mut content = Vec::from_iter(Entry::following(real, &link.below)?);
    if real.is_dir() {
        let entries = not_ignored(real, warnings)?;
        let entries = tree::adapt_links(real, entries, warnings, |link, target, real, _| {
            let file = Entry::following(real, &link.below)?;
            let file = file.filter(|file| file.kind == Kind::File && target.is_relative());
            Ok(file.map(|file| vec![file]))
        })?;
        content.extend(entries.into_iter().map(|entry| Entry {
            below: link.below.join(&entry.below),
            ..entry
        }));
    }
    Ok(content)
}

fn size(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.size).sum()
}

/// The entries below the canonical path `root` that the ignore rules leave.
fn not_ignored(root: &Path, warnings: &mut Warnings) -> Result<Vec<Entry>, Error> {
    let mut like_git = Walk::new(root, false)?;
    if !root
        .ancestors()
        .any(|dir| like_git.is_ignored(dir, true, false))
    {
        let mut found = Warnings::default();
        let entries = tree::walk(root, &mut like_git, &mut found)?;
        // A pattern such as `scratch/*` excludes the content without matching the directory.
        if entries.iter().any(|entry| entry.kind != Kind::Directory) {
            warnings.append(found);
            return Ok(entries);
        }
    }
    tree::walk(root, &mut Walk::new(root, true)?, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_that_cannot_be_read_stops_the_upload() {
        let place = tempfile::tempdir().unwrap();
        let walk_with = |patterns: &[u8]| {
            std::fs::write(place.path().join(".gitignore"), patterns).unwrap();
            walk(place.path(), u64::MAX, &mut Warnings::default())
        };
        std::fs::write(place.path().join(".env"), "").unwrap();
        assert_eq!(walk_with(b"# gr\xf6\xdfe\n.env\n").unwrap().len(), 1);
        let error = walk_with(b"a\n.\0e\0n\0v\0").unwrap_err().to_string();
        assert!(
            error.contains(".gitignore:2: the pattern is not UTF-8"),
            "{error}"
        );
    }

    #[test]
    fn files_that_git_ignores_are_not_uploaded() {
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
        let found = names(place.path());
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
        let entries = walk(dir, u64::MAX, &mut Warnings::default()).unwrap();
        let files = entries.iter().filter(|entry| entry.kind != Kind::Directory);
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
    fn links_work_in_the_copy_or_are_named() {
        let repository = repository(
            ".env\n",
            "p/a.py p/.env common/b.py common/.env large/1 large/2 large/3",
        );
        let root = repository.path().canonicalize().unwrap().join("p");
        std::fs::create_dir(root.join("empty")).unwrap();
        for (name, target) in [
            ("absolute", root.join("a.py")),
            ("b.py", "../common/b.py".into()),
            ("common", "../common".into()),
            ("ignored", ".env".into()),
            ("inside", "empty".into()),
            ("large", "../large".into()),
            ("parent", "..".into()),
            ("shared", "/dev".into()),
        ] {
            std::os::unix::fs::symlink(target, root.join(name)).unwrap();
        }
        let mut warnings = Warnings::default();
        let entries = walk(&root, 5, &mut warnings).unwrap();
        let described = entries.iter().map(|entry| match &entry.kind {
            Kind::Directory => format!("{}/", entry.below.display()),
            Kind::File => entry.below.display().to_string(),
            Kind::Link(target) => format!("{}>{}", entry.below.display(), target.display()),
        });
        assert_eq!(
            described.collect::<Vec<_>>().join(" "),
            "a.py absolute>a.py b.py common/ common/b.py empty/ ignored>.env inside>empty large>../large parent>.. shared>/dev"
        );
        let named = warnings
            .0
            .iter()
            .filter_map(|text| text.split_once(" is a symbolic link")?.0.rsplit('/').next());
        assert_eq!(
            named.collect::<Vec<_>>(),
            ["b.py", "common", "ignored", "large", "parent", "shared"]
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
