//! The result of a task whose first process has exited while its other processes keep running.
//! See [`TaskSpec::lingers`](super::TaskSpec::lingers).
//!
//! This record decides the task's result. The later exit record says only how the rest has ended.

use std::io;
use std::path::Path;

use super::exit::ExitRecord;
use crate::os::file::{load_json, replace_json};

const NAME: &str = "result";

pub(super) fn write_result(dir: &Path, record: &ExitRecord) -> io::Result<()> {
    replace_json(&dir.join(NAME), record)
}

/// The result of the task in `dir`, if it has left background processes.
pub(crate) fn read_result(dir: &Path) -> Option<ExitRecord> {
    load_json(&dir.join(NAME))
}
