//! Lists the local files to upload, and checks the local paths of downloads.

use std::path::{Path, PathBuf};

use crate::error::Error;

/// A file to copy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LocalFile {
    pub(crate) path: PathBuf,
    /// Its path below what was named; empty: it was named itself.
    pub(crate) below: String,
    pub(crate) size: u64,
}

/// What a path of this machine is called elsewhere.
pub(crate) fn name(path: &Path) -> Result<String, Error> {
    let whole = path
        .canonicalize()
        .map_err(|error| unreadable(path, &error))?;
    let name = whole.file_name().and_then(|name| name.to_str());
    name.map(str::to_owned).ok_or_else(|| {
        let text = format!(
            "{}: the name is not valid UTF-8; give a destination name",
            path.display()
        );
        Error::failure(text)
    })
}

/// The file, or all files of the directory. Links to files count as files; links to directories are refused, since they may lead round.
pub(crate) fn files(path: &Path) -> Result<Vec<LocalFile>, Error> {
    let status = path.metadata().map_err(|error| unreadable(path, &error))?;
    if !status.is_dir() {
        return Ok(vec![LocalFile {
            path: path.to_owned(),
            below: String::new(),
            size: status.len(),
        }]);
    }
    let mut found = Vec::new();
    let mut waiting = vec![PathBuf::new()];
    while let Some(below) = waiting.pop() {
        let directory = path.join(&below);
        let entries =
            std::fs::read_dir(&directory).map_err(|error| unreadable(&directory, &error))?;
        for entry in entries {
            let entry = entry.map_err(|error| unreadable(&directory, &error))?;
            let (place, below) = (entry.path(), below.join(entry.file_name()));
            let status = place
                .metadata()
                .map_err(|error| unreadable(&place, &error))?;
            let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
            if status.is_dir() && is_link {
                let text = format!(
                    "{} is a symbolic link to a directory; copy that directory separately",
                    place.display()
                );
                return Err(Error::failure(text));
            }
            if status.is_dir() {
                waiting.push(below);
            } else if status.is_file() {
                let text = below.to_str().map(str::to_owned);
                let text = text.ok_or_else(|| {
                    Error::failure(format!("{}: the name is not valid UTF-8", place.display()))
                })?;
                found.push(LocalFile {
                    path: place,
                    below: text,
                    size: status.len(),
                });
            }
        }
    }
    found.sort_by(|a, b| a.below.cmp(&b.below));
    Ok(found)
}

fn unreadable(path: &Path, error: &std::io::Error) -> Error {
    Error::failure(format!("{}: {error}", path.display()))
}
/// Refuses a name from elsewhere that would lead out of the directory that files are copied to.
pub(crate) fn check_below(name: &str) -> Result<(), Error> {
    let mut parts = Path::new(name).components();
    if parts.all(|part| matches!(part, std::path::Component::Normal(_))) {
        return Ok(());
    }
    let text = format!(
        "{name:?} was not copied, because it would be written outside the destination directory"
    );
    Err(Error::failure(text))
}
