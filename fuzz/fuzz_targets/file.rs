//! Any text as a job, cluster, file-server and workspace file, in JSON and in YAML: the reader and
//! the checks must neither panic nor hang, must stay within their budget, and must say where each
//! error is.
#![no_main]

use libfuzzer_sys::fuzz_target;
use trainyard_shared::file::{self, FileErrors, Format, Parsed};
use trainyard_shared::job::sweep;
use trainyard_shared::validate;

fn judge<M>(text: &str, result: Result<Parsed<M>, FileErrors>) -> Option<Parsed<M>> {
    // YAML ends a line at a bare carriage return as well.
    let lines = text.split(['\n', '\r']).count();
    match result {
        Ok(parsed) => Some(parsed),
        Err(refused) => {
            assert!(!refused.errors.is_empty());
            assert!(refused.to_string().len() < file::MAX_FILE_BYTES);
            for error in &refused.errors {
                assert!(
                    error.line >= 1 && error.column >= 1 && error.line <= lines + 1,
                    "{error}"
                );
            }
            None
        }
    }
}

/// Repeats the part between two `§` until the text has the largest size. Mutations alone rarely
/// produce a large file with a valid syntax.
fn inflate(text: &str) -> String {
    match text.splitn(3, '§').collect::<Vec<_>>()[..] {
        [start, piece, end] if !piece.is_empty() => {
            let count = file::MAX_FILE_BYTES.saturating_sub(text.len()) / piece.len();
            [start, &piece.repeat(count), end].concat()
        }
        _ => text.to_owned(),
    }
}

fuzz_target!(|text: &str| {
    let text = &inflate(text);
    for format in [Format::Json, Format::Yaml] {
        if let Some(job) = judge(text, file::job_file("f", text, format)) {
            assert_eq!(validate::draft(&job.message), []);
            if let Some(sweep) = &job.sweep
                && sweep::size(sweep).is_ok_and(|size| size < 100)
            {
                let _ = sweep::expand(sweep);
            }
        }
        judge(text, file::cluster_file("f", text, format));
        judge(text, file::file_server_file("f", text, format));
        judge(text, file::workspace_file("f", text, format));
    }
});
