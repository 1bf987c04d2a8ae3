//! What a context has of its directory, and what it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use trainyard_shared::text::escape;

use crate::storage::tree::{self, Entry, Kind};

/// Extensions of the files that Python imports.
pub(super) const MODULES: [&str; 2] = ["py", "so"];
/// Extensions of configuration files.
pub(super) const CONFIGURATIONS: [&str; 7] = ["yaml", "yml", "json", "toml", "cfg", "ini", "gin"];
/// Most entries of an ignored directory that are searched for modules.
const MAX_ENTRIES: usize = 200;
/// Most ignored entries that are named, from the top down and directories first.
const MAX_NAMES: usize = 12;
/// How much of a file is searched.
const HEAD_BYTES: u64 = 256 << 10;

/// All paths are relative to `root`.
#[derive(Debug)]
pub(super) struct Contents {
    /// The canonical path of the directory.
    pub(super) root: PathBuf,
    pub(super) included: BTreeMap<PathBuf, Entry>,
    /// The ignored entries of included directories.
    left_out: BTreeSet<PathBuf>,
}

impl Contents {
    pub(super) fn new(root: &Path, entries: Vec<Entry>) -> Self {
        let included: BTreeMap<_, _> = entries
            .into_iter()
            .map(|entry| (entry.below.clone(), entry))
            .collect();
        let directories = included
            .values()
            .filter(|entry| entry.kind == Kind::Directory);
        let directories = directories
            .map(|entry| root.join(&entry.below))
            .chain([root.to_owned()]);
        let left_out = directories
            .flat_map(|directory| children(&directory))
            .filter_map(|path| Some(path.strip_prefix(root).ok()?.to_owned()))
            .filter(|path| !included.contains_key(path))
            .collect();
        Self {
            root: root.to_owned(),
            included,
            left_out,
        }
    }

    /// What was left out and Python could import.
    pub(super) fn ignored_modules(&self) -> impl Iterator<Item = &PathBuf> {
        self.left_out.iter().filter(|path| {
            let path = self.root.join(path);
            let mut entries = children(&path).take(MAX_ENTRIES).chain([path.clone()]);
            !path.parent().is_some_and(is_environment)
                && entries.any(|entry| has_extension(&entry, &MODULES))
        })
    }

    /// Names what was left out. A directory whose contents are all ignored stands for them.
    pub(super) fn not_sent(&self) -> Option<String> {
        let filled: BTreeSet<&Path> = self
            .included
            .keys()
            .filter_map(|path| path.parent())
            .collect();
        let names = self.left_out.iter().map(|path| {
            let parent = path
                .parent()
                .filter(|parent| self.included.contains_key(*parent) && !filled.contains(parent));
            let path = parent.unwrap_or(path);
            let is_directory = self.root.join(path).is_dir();
            let slash = if is_directory && !path.ends_with(".git") {
                "/"
            } else {
                ""
            };
            (
                path.iter().count(),
                !is_directory,
                format!("{}{slash}", path.display()),
            )
        });
        let names: BTreeSet<_> = names.collect();
        let mut shown: Vec<String> = names
            .iter()
            .take(MAX_NAMES)
            .map(|(.., name)| escape::line(name).to_string())
            .collect();
        shown.extend(
            (names.len() > MAX_NAMES).then(|| format!("and {} more", names.len() - MAX_NAMES)),
        );
        (!shown.is_empty()).then(|| format!("not sent: {}", shown.join(", ")))
    }

    /// Whether the job finds this path in its copy. A link out of the directory counts, because it
    /// has its own warning.
    pub(super) fn has(&self, path: &Path) -> bool {
        let is_included =
            |path: &Path| path.as_os_str().is_empty() || self.included.contains_key(path);
        if !self.is_behind_link(path) {
            return is_included(path);
        }
        let real = self.root.join(path).canonicalize();
        real.is_ok_and(|real| real.strip_prefix(&self.root).ok().is_none_or(is_included))
    }

    /// Whether the path is a link of the context, or leads through one.
    pub(super) fn is_behind_link(&self, path: &Path) -> bool {
        path.ancestors()
            .filter_map(|above| self.included.get(above))
            .any(|entry| matches!(entry.kind, Kind::Link(_)))
    }

    /// The relative form of an absolute path in the directory. An environment in the directory does
    /// not count.
    pub(super) fn relative(&self, text: &str) -> Option<PathBuf> {
        let path = match ["~/", "$HOME/", "${HOME}/"]
            .iter()
            .find_map(|home| text.strip_prefix(home))
        {
            Some(rest) => PathBuf::from(std::env::var_os("HOME")?).join(rest),
            None => text.starts_with('/').then(|| PathBuf::from(text))?,
        };
        let top = path
            .ancestors()
            .find(|above| above.canonicalize().is_ok_and(|real| real == self.root))?;
        let below = normalize(path.strip_prefix(top).ok()?)?;
        let in_environment = path
            .ancestors()
            .take_while(|above| *above != top)
            .any(is_environment);
        (!in_environment).then_some(below)
    }

    pub(super) fn has_python(&self) -> bool {
        self.included
            .keys()
            .any(|path| has_extension(path, &["py"]))
    }
}

/// Removes `.` and `..`. `None`: the path is absolute or leads out of the top directory.
pub(super) fn normalize(path: &Path) -> Option<PathBuf> {
    tree::resolve(Path::new("link"), path)
}

fn is_environment(directory: &Path) -> bool {
    directory.join("pyvenv.cfg").exists() || directory.join("conda-meta").exists()
}

/// The entries of a directory; none if it cannot be read.
pub(super) fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

pub(super) fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension()
        .is_some_and(|own| extensions.iter().any(|extension| own == *extension))
}

/// Whether the file is a script or configuration, as opposed to data.
pub(super) fn is_source(path: &Path) -> bool {
    has_extension(path, &["py", "sh", "bash"])
        || has_extension(path, &CONFIGURATIONS)
        || head(path).starts_with(b"#!")
}

/// The start of a regular file; empty if it cannot be read.
pub(super) fn head(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Opening a named pipe would block.
    if path.is_file() {
        let _ = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut bytes));
    }
    bytes
}
