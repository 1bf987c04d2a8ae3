//! Takes the snapshot of a directory. The directory is listed again after it was packed, and packed
//! again if it has changed, so that a job does not get half of a `git checkout`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trainyard_proto::v1::JobSpec;
use trainyard_runtime::copy::Flaw;
use trainyard_shared::job::storage::IMPORT_HOOK;

use super::archive::{self, Archive};
use super::contents::Contents;
use super::git::{self, Revision};
use super::{command, walk};
use crate::error::Error;
use crate::output::text::bytes;
use crate::storage::tree::{Entry, Kind, failed};
use crate::storage::warnings::Warnings;

/// Bytes of the files of a context.
const MAX_BYTES: u64 = 1 << 30;
/// How many of the largest files the size error names.
const NAMED: usize = 3;
const TRIES: u32 = 3;
const PAUSE: Duration = Duration::from_millis(500);
const HOOK_SOURCE: &str = include_str!("../../../clients/python/src/trainyard/_sitecustomize.py");

pub(super) struct Snapshot {
    pub(super) archive: Archive,
    pub(super) contents: Contents,
    pub(super) revision: Option<Revision>,
    /// Whether the archive has the import hook.
    pub(super) has_hook: bool,
    /// The number of files and links that are sent.
    pub(super) files: usize,
    pub(super) warnings: Warnings,
}

/// Packs the directory for this job, without `secrets`.
pub(super) fn take(
    directory: &Path,
    spec: &JobSpec,
    secrets: &[PathBuf],
) -> Result<Snapshot, Error> {
    let mut tries = 1;
    loop {
        let mut snapshot = pack(directory, spec, secrets)?;
        let changed = snapshot.changed_files(&files_of(directory, &mut Warnings::default())?);
        if !changed.is_empty() && tries < TRIES {
            tries += 1;
            std::thread::sleep(PAUSE);
            continue;
        }
        let remedy =
            "submit the job when the writing has finished, or add the file to .trainyardignore";
        if let Some((path, _)) = snapshot
            .archive
            .checks
            .iter()
            .find(|(_, check)| check.is_changed)
        {
            return Err(Error::failure(format!(
                "--context: {} {}; {remedy}",
                path.display(),
                Flaw::Changed
            )));
        }
        let warning = |path: &PathBuf| {
            format!(
                "{} is changing, so the context may not have all of it; {remedy}",
                path.display()
            )
        };
        snapshot.warnings.0.splice(..0, changed.iter().map(warning));
        git::placeholders(&snapshot.contents, &mut snapshot.warnings);
        return Ok(snapshot);
    }
}

fn pack(directory: &Path, spec: &JobSpec, secrets: &[PathBuf]) -> Result<Snapshot, Error> {
    let mut warnings = Warnings::default();
    let mut files = files_of(directory, &mut warnings)?;
    let root = directory
        .canonicalize()
        .map_err(|error| failed(directory, &error))?;
    // With the files of secrets, which have their own warning.
    let contents = Contents::new(&root, files.clone());
    warnings.0.splice(..0, remove_secrets(&mut files, secrets));
    let has_hook = command::needs_hook(spec, &contents);
    let modules = contents.ignored_modules();
    let hook = [
        (
            format!("{IMPORT_HOOK}/sitecustomize.py"),
            HOOK_SOURCE.to_owned(),
        ),
        (
            format!("{IMPORT_HOOK}/left-out"),
            modules
                .map(|path| path.to_string_lossy())
                .collect::<Vec<_>>()
                .join("\n"),
        ),
    ];
    Ok(Snapshot {
        archive: archive::make(&files, if has_hook { &hook[..] } else { &[] })?,
        revision: git::revision(&contents),
        files: files
            .iter()
            .filter(|file| file.kind != Kind::Directory)
            .count(),
        contents,
        has_hook,
        warnings,
    })
}

impl Snapshot {
    /// The files that are not whole, or differ from this later listing. A log may grow.
    fn changed_files(&self, later: &[Entry]) -> Vec<PathBuf> {
        let checks = &self.archive.checks;
        let mut earlier = self.contents.included.clone();
        let mut changed = Vec::new();
        for now in later {
            let (before, check) = (earlier.remove(&now.below), checks.get(&now.below));
            let is_log = check.is_some_and(|check| check.is_log);
            let is_same =
                before.is_some_and(|before| before == *now || is_log && now.size > before.size);
            if now.kind != Kind::Directory && (!is_same || check.and_then(Flaw::of).is_some()) {
                changed.push(now.below.clone());
            }
        }
        changed.extend(earlier.into_keys());
        changed
    }
}

/// What belongs to the context, in order; refuses one that is too large.
fn files_of(directory: &Path, warnings: &mut Warnings) -> Result<Vec<Entry>, Error> {
    if !directory.is_dir() {
        let text = format!("--context: {} is not a directory", directory.display());
        return Err(Error::usage(text));
    }
    let files = walk::walk(directory, MAX_BYTES, warnings)?;
    let size: u64 = files.iter().map(|file| file.size).sum();
    if size <= MAX_BYTES {
        return Ok(files);
    }
    let mut largest: Vec<_> = files.iter().collect();
    largest.sort_by_key(|file| std::cmp::Reverse(file.size));
    let largest: Vec<String> = largest
        .iter()
        .take(NAMED)
        .map(|file| format!("{} ({})", file.below.display(), bytes(file.size)))
        .collect();
    Err(Error::failure(format!(
        "--context: {} contains {}, but the limit is {}; the largest files are {}. Add the files that the job does not need to \
         .trainyardignore, and upload data with `trainyard file put`",
        directory.display(),
        bytes(size),
        bytes(MAX_BYTES),
        largest.join(", ")
    )))
}

/// Removes the entries that are one of these files, under any name. Returns a warning for each.
fn remove_secrets(files: &mut Vec<Entry>, secrets: &[PathBuf]) -> Vec<String> {
    let identity = |path: &PathBuf| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let secrets: Vec<_> = secrets.iter().filter_map(identity).collect();
    let is_secret = |file: &mut Entry| {
        !secrets.is_empty() && identity(&file.source).is_some_and(|it| secrets.contains(&it))
    };
    let warning = |file: Entry| {
        let name = file.below.display();
        format!(
            "{name} is not uploaded with the context, because it contains secrets; the job gets them from the flag instead"
        )
    };
    files.extract_if(.., is_secret).map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_with_secrets_are_left_out_under_every_name() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in [".env", "train.py"] {
            std::fs::write(at(name), "x").unwrap();
        }
        std::fs::hard_link(at(".env"), at("copy")).unwrap();
        let mut files = files_of(dir.path(), &mut Warnings::default()).unwrap();
        assert_eq!(remove_secrets(&mut files, &[at("./.env")]).len(), 2);
        files.retain(|it| it.kind == Kind::File);
        assert_eq!(
            Vec::from_iter(files.iter().map(|it| &it.below)),
            [Path::new("train.py")]
        );
    }

    #[test]
    fn a_later_listing_shows_every_change_but_the_growth_of_a_log() {
        let dir = tempfile::tempdir().unwrap();
        let write = |names: &str, text| {
            names
                .split(' ')
                .for_each(|name| std::fs::write(dir.path().join(name), text).unwrap())
        };
        write("edited.py gone.py same.py train.log", "1");
        let snapshot = pack(dir.path(), &JobSpec::default(), &[]).unwrap();
        write("edited.py new.py train.log", "12");
        std::fs::remove_file(dir.path().join("gone.py")).unwrap();
        let later = files_of(dir.path(), &mut Warnings::default()).unwrap();
        assert_eq!(
            snapshot.changed_files(&later),
            ["edited.py", "new.py", "gone.py"].map(PathBuf::from)
        );
    }
}
