//! Finds the files of a directory that `.gitignore` and `.trainyardignore` do not name, by git's rules.
//!
//! The files of each directory count for what is below it; the last pattern that fits decides, and `!` takes a name back in. What lies in a
//! directory that is left out stays out. `.git` never comes along.

use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::storage::pattern;

/// Files with patterns, the later one counts more.
const NAMES: [&str; 2] = [".gitignore", ".trainyardignore"];

/// A file that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    /// Path below the directory.
    pub(super) below: PathBuf,
    pub(super) size: u64,
    /// Where it leads, if it is a link.
    pub(super) link: Option<PathBuf>,
}

/// One line of such a file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    /// Directory of its file, below the whole; empty or with `/` at the end.
    base: String,
    pattern: String,
    takes_back: bool,
    for_directories: bool,
}

impl Rule {
    fn read(line: &str, base: &str) -> Option<Rule> {
        let line = match line.trim_end_matches(['\r', '\n']) {
            // A blank at the end counts only after a backslash.
            line if line.ends_with("\\ ") => line,
            line => line.trim_end_matches(' '),
        };
        if line.is_empty() || line.starts_with('#') {
            return None;
        }
        let (takes_back, line) = match line.strip_prefix('!') {
            Some(rest) => (true, rest),
            None => (false, line),
        };
        let (for_directories, line) = match line.strip_suffix('/') {
            Some(rest) => (true, rest),
            None => (false, line),
        };
        let line = line.replace('\\', "");
        // One with a slash is meant from here, one without at any depth.
        let pattern = match line.strip_prefix('/') {
            Some(rest) => rest.to_owned(),
            None if line.contains('/') => line,
            None => format!("**/{line}"),
        };
        Some(Rule {
            base: base.to_owned(),
            pattern,
            takes_back,
            for_directories,
        })
    }

    fn fits(&self, path: &str, is_directory: bool) -> bool {
        let below = path.strip_prefix(&self.base);
        (is_directory || !self.for_directories)
            && below.is_some_and(|below| pattern::matches_whole(&self.pattern, below))
    }
}

fn is_ignored(rules: &[Rule], path: &str, is_directory: bool) -> bool {
    let last = rules
        .iter()
        .rev()
        .find(|rule| rule.fits(path, is_directory));
    last.is_some_and(|rule| !rule.takes_back)
}

/// All that belongs to a directory, in order of name.
pub(super) fn walk(root: &Path) -> Result<Vec<Found>, Error> {
    let failed = |path: &Path, error: std::io::Error| {
        Error::failure(format!("--context: {}: {error}", path.display()))
    };
    let mut found = Vec::new();
    let mut waiting = vec![(String::new(), Vec::<Rule>::new())];
    while let Some((base, mut rules)) = waiting.pop() {
        let directory = root.join(&base);
        for name in NAMES {
            let text = std::fs::read(directory.join(name)).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            rules.extend(text.lines().filter_map(|line| Rule::read(line, &base)));
        }
        let entries = std::fs::read_dir(&directory).map_err(|error| failed(&directory, error))?;
        for entry in entries {
            let entry = entry.map_err(|error| failed(&directory, error))?;
            let place = entry.path();
            let Ok(name) = entry.file_name().into_string() else {
                let text = format!("--context: {}: its name is no text", place.display());
                return Err(Error::failure(text));
            };
            let status = place
                .symlink_metadata()
                .map_err(|error| failed(&place, error))?;
            let path = format!("{base}{name}");
            if name == ".git" || is_ignored(&rules, &path, status.is_dir()) {
                continue;
            }
            if status.is_dir() {
                waiting.push((format!("{path}/"), rules.clone()));
                continue;
            }
            let link = match status.is_symlink() {
                true => Some(std::fs::read_link(&place).map_err(|error| failed(&place, error))?),
                false => None,
            };
            if link.is_some() || status.is_file() {
                found.push(Found {
                    below: path.into(),
                    size: if link.is_some() { 0 } else { status.len() },
                    link,
                });
            }
        }
    }
    found.sort_by(|a, b| a.below.cmp(&b.below));
    Ok(found)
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
}
