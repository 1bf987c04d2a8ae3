//! Decides which directories and files of a submitted directory show the context's copy. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The file that makes a directory a package.
pub(super) const INIT: &str = "__init__.py";

/// What was sent of one directory.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// Its Python files.
    pub(super) modules: Vec<OsString>,
    /// Its directories that have Python files at any depth.
    pub(super) with_modules: BTreeSet<OsString>,
}

impl Sent {
    pub(super) fn has_modules(&self) -> bool {
        !(self.modules.is_empty() && self.with_modules.is_empty())
    }
}

/// All paths are relative to the submitted directory.
#[derive(Debug)]
pub(super) struct Contents {
    /// The directories that have a file at any depth. One such as `.gitkeep` does not count.
    pub(super) directories: BTreeMap<PathBuf, Sent>,
    /// The ignored modules that existed at submission.
    left_out: BTreeSet<PathBuf>,
}

impl Contents {
    /// Reads the manifest that `files::context` has written, and the clients' list `left-out`.
    pub(super) fn parse(manifest: &[u8], left_out: &[u8]) -> Self {
        let mut directories = BTreeMap::<PathBuf, Sent>::new();
        let records = manifest.split(|byte| *byte == 0);
        let files = records.filter(|record| record.starts_with(b"f "));
        for file in files.filter_map(|record| record.splitn(6, |byte| *byte == b' ').nth(5)) {
            let file = Path::new(OsStr::from_bytes(file));
            if file
                .file_name()
                .is_none_or(|name| name.as_bytes().starts_with(b"."))
            {
                continue;
            }
            for (path, parent) in file.ancestors().zip(file.ancestors().skip(1)) {
                let sent = directories.entry(parent.to_owned()).or_default();
                let name = path
                    .file_name()
                    .filter(|_| is_module(file))
                    .map(OsStr::to_owned);
                if path == file {
                    sent.modules.extend(name);
                } else {
                    sent.with_modules.extend(name);
                }
            }
        }
        let lines = left_out.split(|byte| *byte == b'\n');
        Self {
            directories,
            left_out: lines.map(|line| OsStr::from_bytes(line).into()).collect(),
        }
    }

    /// Whether the directory is a regular package. The submitted directory itself never counts,
    /// because jobs write to it.
    pub(super) fn is_package(&self, directory: &Path) -> bool {
        let sent = self.directories.get(directory);
        directory.parent().is_some() && sent.is_some_and(|sent| sent.modules.contains(&INIT.into()))
    }

    /// Whether an entry that the copy lacks stays visible in a package. Code that was added after
    /// the submission does not, nor the bytecode of the original.
    pub(super) fn shows(&self, path: &Path, is_package: bool) -> bool {
        !path.ends_with("__pycache__")
            && (!is_package && !is_module(path) || self.left_out.contains(path))
    }
}

fn is_module(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "py")
}

/// Whether a file is neither hidden nor something that Python imports. A job that reads it by its
/// original path means the original.
pub(super) fn is_data(name: &OsStr) -> bool {
    let name = name.as_bytes();
    !(name.starts_with(b".") || name.ends_with(b".py") || name.ends_with(b".so"))
}

/// Whether a command or variable names this directory of `source`, or a path in it. The start of
/// the path may be a variable or a link, so only the last name of `source` is compared.
pub(super) fn is_named(texts: &[String], source: &OsStr, directory: &Path) -> bool {
    let starts = [
        &*source.to_string_lossy(),
        "_SOURCE",
        "_SOURCE}",
        "_SOURCE\"",
    ]
    .map(str::to_owned);
    let continues = |next: char| next.is_alphanumeric() || "_-.".contains(next);
    starts.iter().any(|start| {
        let path = format!("{start}/{}", directory.display());
        let mut rests = texts.iter().flat_map(|text| text.split(&path).skip(1));
        rests.any(|rest| !rest.starts_with(continues))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_found_and_only_later_code_is_hidden() {
        let files = [
            "__init__.py",
            "src/a b/__init__.py",
            "src/a b/out/.gitkeep",
            "data/x.csv",
        ];
        let manifest = files.map(|file| format!("f 1 420 1 0 {file}\0")).concat();
        let contents = Contents::parse(manifest.as_bytes(), b"src/a b/_version.py");
        let packages = ["", "src", "src/a b"].map(|path| contents.is_package(path.as_ref()));
        assert_eq!(packages, [false, false, true]);
        assert_eq!(
            contents.directories[Path::new("")].with_modules,
            ["src".into()].into()
        );
        assert!(!contents.directories.contains_key(Path::new("src/a b/out")));
        let shows = |name| contents.shows(&Path::new("src/a b").join(name), false);
        assert!(
            ["_version.py", "native.so", "weights"]
                .into_iter()
                .all(shows)
        );
        assert!(!["later.py", "__pycache__"].into_iter().any(shows));
    }

    #[test]
    fn a_directory_is_named_by_its_whole_name() {
        let is_named = |text: &str| is_named(&[text.to_owned()], "p".as_ref(), "pkg".as_ref());
        assert!(
            [
                "--out ~/p/pkg/new",
                "/p/pkg",
                "${TRAINYARD_CONTEXT_SOURCE}/pkg"
            ]
            .into_iter()
            .all(is_named)
        );
        assert!(!["/p/pkg2", "/p", "pkg/train.py"].into_iter().any(is_named));
    }
}
