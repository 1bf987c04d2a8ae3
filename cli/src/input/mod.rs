//! Reads the files that users write: job, cluster and file server definitions.

pub(crate) mod job_file;
pub(crate) mod placeholders;

use std::path::Path;

pub(crate) use trainyard_runtime::text_file::open as read_text;
use trainyard_shared::text::{file, lookalikes};

use crate::error::{Error, cannot};
use crate::output::console::note;

/// Reads an ignore file, and warns about patterns that do not match what they seem to. A missing
/// file is empty.
pub(crate) fn read_patterns(path: &Path) -> Result<String, Error> {
    if !path.is_file() {
        return Ok(String::new());
    }
    let place = path.display();
    let bytes = std::fs::read(path).map_err(cannot("read", path))?;
    let text = file::patterns(&bytes).map_err(|line| {
        Error::usage(format!(
            "{place}:{line}: the pattern is not UTF-8, so its files cannot be left out; save the file as UTF-8"
        ))
    })?;
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(problem) = lookalikes::first(line) {
            note(&format!(
                "warning: {place}:{number}: the pattern has {problem}"
            ));
        }
    }
    Ok(text)
}
