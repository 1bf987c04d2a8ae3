//! Job files in Batch AI's format that must run as they are: those of `examples`, and the public
//! ones where there is a copy of them.

use std::fs;
use std::path::{Path, PathBuf};

/// Names the directory with the copy. `docs/dev/development.md` names its source.
const RECIPES: &str = "TRAINYARD_BATCHAI_RECIPES";

/// All of them, each with a name that a job may have.
pub(crate) fn job_files() -> Vec<(String, PathBuf)> {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let mut files = below(&examples);
    assert_eq!(files.len(), 9, "{files:?}");
    match std::env::var_os(RECIPES) {
        Some(folder) => files.extend(below(Path::new(&folder))),
        None => println!("{RECIPES} names no folder: only the examples are tried"),
    }
    files.sort();
    files
}

/// The JSON files in a directory and in those below it. A `job.json` is called as its directory.
fn below(folder: &Path) -> Vec<(String, PathBuf)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(below(&path));
        } else if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            let named = if path.ends_with("job.json") {
                folder
            } else {
                &path
            };
            let name = named.file_stem().unwrap().to_string_lossy().to_lowercase();
            files.push((name, path));
        }
    }
    files
}
