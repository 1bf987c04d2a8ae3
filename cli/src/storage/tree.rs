//! Reads a local directory tree for `trainyard file put` and `--context`. Links are not followed
//! while the tree is read.

use std::collections::BTreeSet;
use std::fs::{DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use trainyard_proto::v1::FileAttributes;
use trainyard_runtime::copy::batch::attributes;
use trainyard_shared::text::file_name;

use super::warnings::{SPECIAL_BITS, Warnings, has_special_bits};
use crate::error::Error;

/// A directory, regular file or symbolic link to copy.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    /// The path in the copy, relative to its top.
    pub(crate) below: PathBuf,
    /// The local path.
    pub(crate) source: PathBuf,
    pub(crate) kind: Kind,
    /// 0 unless it is a regular file.
    pub(crate) size: u64,
    pub(crate) attributes: FileAttributes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    File,
    /// With its target.
    Link(PathBuf),
}

impl Entry {
    /// The entry for what `source` leads to. `None`: it is a special file.
    pub(crate) fn following(source: &Path, below: &Path) -> Result<Option<Self>, Error> {
        let entry = source
            .metadata()
            .and_then(|status| Self::of(source, below, &status));
        entry.map_err(|error| failed(source, &error))
    }

    fn of(source: &Path, below: &Path, status: &Metadata) -> io::Result<Option<Self>> {
        let kind = match status.file_type() {
            kind if kind.is_dir() => Kind::Directory,
            kind if kind.is_file() => Kind::File,
            kind if kind.is_symlink() => Kind::Link(source.read_link()?),
            _ => return Ok(None),
        };
        Ok(Some(Self {
            below: below.to_owned(),
            source: source.to_owned(),
            kind,
            size: if status.is_file() { status.len() } else { 0 },
            attributes: attributes(status),
        }))
    }
}

/// Decides which entries belong to a copy. All paths are absolute.
pub(crate) trait Filter {
    /// Called before the entries of a directory.
    fn enter(&mut self, _directory: &Path) -> Result<(), Error> {
        Ok(())
    }
    /// Called after them.
    fn leave(&mut self) {}
    /// Whether an entry of the current directory is copied.
    fn includes(&self, _path: &Path, _is_directory: bool) -> bool {
        true
    }
}

/// The filter that excludes nothing.
pub(crate) struct Everything;

impl Filter for Everything {}

/// The entries below the canonical path `root`, sorted so that a directory comes before its
/// contents.
pub(crate) fn walk(
    root: &Path,
    filter: &mut impl Filter,
    warnings: &mut Warnings,
) -> Result<Vec<Entry>, Error> {
    let (mut entries, mut found) = (Vec::new(), Warnings::default());
    visit(root, filter, &mut found, &mut |entry, _| {
        entries.push(entry?.0);
        Ok(())
    })?;
    entries.sort_by(|a, b| a.below.cmp(&b.below));
    found.0.sort();
    warnings.append(found);
    Ok(entries)
}

/// Takes an entry with its status, or the error of one that cannot be read.
pub(crate) type Visitor<'a> =
    dyn FnMut(Result<(Entry, &Metadata), Error>, &mut Warnings) -> Result<(), Error> + 'a;

/// Like [`walk`], but keeps nothing, and does not sort the entries of a directory.
pub(crate) fn visit(
    root: &Path,
    filter: &mut impl Filter,
    warnings: &mut Warnings,
    visitor: &mut Visitor<'_>,
) -> Result<(), Error> {
    let mut walk = Walk {
        root,
        filter,
        warnings,
        owners: BTreeSet::new(),
    };
    walk.visit(root, visitor)?;
    if walk.owners.len() > 1 {
        let text =
            "has files of several owners; the copies belong to the account that runs your jobs";
        walk.warnings.add(root, text);
    }
    Ok(())
}

struct Walk<'a, F> {
    root: &'a Path,
    filter: &'a mut F,
    warnings: &'a mut Warnings,
    owners: BTreeSet<u32>,
}

impl<F: Filter> Walk<'_, F> {
    fn visit(&mut self, directory: &Path, visitor: &mut Visitor<'_>) -> Result<(), Error> {
        let listing = match std::fs::read_dir(directory) {
            Ok(listing) => listing,
            Err(error) => return visitor(Err(failed(directory, &error)), self.warnings),
        };
        self.filter.enter(directory)?;
        for found in listing {
            match found {
                Ok(found) => self.visit_entry(&found, visitor)?,
                Err(error) => visitor(Err(failed(directory, &error)), self.warnings)?,
            }
        }
        self.filter.leave();
        Ok(())
    }

    fn visit_entry(&mut self, found: &DirEntry, visitor: &mut Visitor<'_>) -> Result<(), Error> {
        let path = found.path();
        let below = path.strip_prefix(self.root).unwrap_or(&path);
        let examined = found
            .metadata()
            .and_then(|status| Ok((Entry::of(&path, below, &status)?, status)));
        let (entry, status) = match examined {
            Ok(examined) => examined,
            // Such as the temporary file of an editor.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return visitor(Err(failed(&path, &error)), self.warnings),
        };
        if !self.filter.includes(&path, status.is_dir()) {
            return Ok(());
        }
        let Some(entry) = entry else {
            let text = "is skipped, because it is a device, socket or pipe";
            self.warnings.add(&path, text);
            return Ok(());
        };
        if status.is_file() && has_special_bits(status.mode()) {
            self.warnings.add(&path, SPECIAL_BITS);
        }
        self.owners.insert(status.uid());
        visitor(Ok((entry, &status)), self.warnings)?;
        if status.is_dir() {
            self.visit(&path, visitor)?;
        }
        Ok(())
    }
}

/// Adapts the links among the `entries` of `root`, so that they work in the copy.
///
/// A link to another entry stays, and becomes relative if it was not. For a link to something
/// outside `root`, `replace` gets the link, its target and the canonical path of the target, and
/// may return the entries to send instead.
pub(crate) fn adapt_links(
    root: &Path,
    entries: Vec<Entry>,
    warnings: &mut Warnings,
    mut replace: impl FnMut(&Entry, &Path, &Path, &mut Warnings) -> Result<Option<Vec<Entry>>, Error>,
) -> Result<Vec<Entry>, Error> {
    let paths = entries.iter().map(|entry| entry.below.clone());
    let included: BTreeSet<PathBuf> = paths.chain([PathBuf::new()]).collect();
    let mut adapted = Vec::new();
    for entry in entries {
        let is_included = |below: &Path| included.contains(below);
        adapted.extend(adapt_link(
            root,
            entry,
            is_included,
            warnings,
            &mut replace,
        )?);
    }
    Ok(adapted)
}

/// Like [`adapt_links`], for one entry. Returns what takes its place.
pub(crate) fn adapt_link(
    root: &Path,
    mut entry: Entry,
    is_included: impl Fn(&Path) -> bool,
    warnings: &mut Warnings,
    mut replace: impl FnMut(&Entry, &Path, &Path, &mut Warnings) -> Result<Option<Vec<Entry>>, Error>,
) -> Result<Vec<Entry>, Error> {
    let Kind::Link(target) = entry.kind.clone() else {
        return Ok(vec![entry]);
    };
    let stays_inside = resolve(&entry.below, &target).is_some();
    let real = entry.source.canonicalize().ok();
    let mut warn = |text| warnings.add_link(&entry.source, &target, text);
    match real.as_deref().map(|real| (real, real.strip_prefix(root))) {
        Some((_, Ok(below))) if !is_included(below) => warn("which is excluded from the copy"),
        _ if stays_inside => {}
        Some((_, Ok(below))) => {
            entry.kind = Kind::Link(file_name::relative_target(&entry.below, below))
        }
        Some((real, Err(_))) => {
            if let Some(content) = replace(&entry, &target, real, warnings)? {
                let text = "which is outside the directory; its content is sent instead";
                warnings.add_link(&entry.source, &target, text);
                return Ok(content);
            }
            let text = "which is outside the directory; only the link is sent";
            warnings.add_link(&entry.source, &target, text);
        }
        None => warn("which does not exist; only the link is sent"),
    }
    Ok(vec![entry])
}

/// The path that the link at the relative path `link` points to, judged by the text alone. `None`:
/// it leads out of the top directory.
pub(crate) fn resolve(link: &Path, target: &Path) -> Option<PathBuf> {
    let mut path = link.parent()?.to_owned();
    for part in target.components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir => path.pop().then_some(())?,
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(path)
}

/// The error for a local path that cannot be read or written.
pub(crate) fn failed(path: &Path, error: &io::Error) -> Error {
    Error::failure(format!("{}: {error}", file_name::encode(path)))
}
