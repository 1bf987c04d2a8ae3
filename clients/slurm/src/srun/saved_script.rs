//! Finds out whether the command of a step is a script that was saved in a form in which it cannot
//! run. Nodes see only the failures of `execve`, not those of `env` or a shell. They may have
//! another file at the same path, so the result is only a warning.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use trainyard_shared::job::programs;
use trainyard_shared::text::file::script_problem;

/// The warning for `./SCRIPT` or `bash SCRIPT`.
pub(super) fn warning(words: &[OsString]) -> Option<String> {
    let program = Path::new(words.first()?);
    let is_shell = programs::is_shell(&program.file_name()?.to_string_lossy());
    let script = if is_shell {
        Path::new(words.get(1)?)
    } else {
        program
    };
    let file = script.is_file().then(|| File::open(script))?.ok()?;
    let mut start = Vec::new();
    file.take(512).read_to_end(&mut start).ok()?;
    Some(format!("{} {}", script.display(), script_problem(&start)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dos_line_breaks_matter_to_shells_but_not_to_python() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "#!/usr/bin/env bash\r\n").unwrap();
        let script = || OsString::from(file.path());
        assert!(warning(&[script()]).unwrap().contains("CR LF"));
        assert!(warning(&["/bin/bash".into(), script()]).is_some());
        assert_eq!(warning(&["python".into(), script()]), None);
    }
}
