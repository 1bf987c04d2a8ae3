//! Chooses the working directory of `trainyard run` on the nodes. Without `--context` no files are
//! uploaded, so a command that refers to files in the current directory needs the same directory on
//! the nodes.

use std::path::{Path, PathBuf};

use crate::output::console::note;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WorkingDir {
    /// A directory of the job's own.
    Own,
    /// The directory from `--directory`.
    Given(String),
    /// The current directory, because the command refers to this file in it.
    Here(PathBuf, String),
}

impl WorkingDir {
    /// Resolves a relative `--directory` against the current directory.
    pub(super) fn given(directory: &str) -> Self {
        if directory.starts_with(['/', '$']) {
            return Self::Given(directory.to_owned());
        }
        match std::path::absolute(directory) {
            Ok(path) => Self::Given(plain(&path)),
            Err(error) => {
                note(&format!("trainyard: {directory}: {error}"));
                Self::Given(directory.to_owned())
            }
        }
    }

    /// Chooses the directory for a command that was typed in `here`.
    pub(super) fn of(command: &[String], here: &Path) -> Self {
        match local_file(command, here) {
            Some(file) => Self::Here(here.to_owned(), file),
            None => Self::Own,
        }
    }

    /// The value for the job file. Empty for the job's own directory.
    pub(super) fn directory(&self) -> String {
        match self {
            Self::Own => String::new(),
            Self::Given(directory) => directory.clone(),
            Self::Here(here, _) => plain(here).replace('$', "\\$"),
        }
    }

    /// A note for the user if the current directory was chosen implicitly.
    pub(super) fn remark(&self) -> Option<String> {
        let Self::Here(here, file) = self else {
            return None;
        };
        Some(format!(
            "nothing is copied: {file} must exist in {} on the node, or use --context . to upload this directory",
            here.display()
        ))
    }
}

/// Without `.` and `..`, which would mean something else on a node.
fn plain(path: &Path) -> String {
    let mut parts = PathBuf::new();
    for part in path.components() {
        match part {
            std::path::Component::ParentDir => {
                parts.pop();
            }
            std::path::Component::CurDir => {}
            part => parts.push(part),
        }
    }
    parts.display().to_string()
}

/// The first word of a command that names a file in `here`, also after `=` or as a Python module.
fn local_file(command: &[String], here: &Path) -> Option<String> {
    let line;
    let words: Vec<&str> = match command {
        // A line for bash.
        [only] => {
            line = only.replace(['\'', '"', ';', '|', '&', '<', '>', '(', ')'], " ");
            line.split_whitespace().collect()
        }
        words => words.iter().map(String::as_str).collect(),
    };
    let is_here = |name: &str| {
        let path = Path::new(name);
        let is_name = !name.is_empty() && !path.is_absolute() && !matches!(name, "." | "..");
        is_name && here.join(path).exists()
    };
    let mut before = "";
    for word in words {
        let value = word.split_once('=').map_or(word, |(_, value)| value);
        let module = value.replace('.', "/");
        let found = if before == "-m" {
            is_here(&module) || is_here(&format!("{module}.py"))
        } else {
            is_here(value)
        };
        if found {
            return Some(value.to_owned());
        }
        before = word;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_names_a_local_file_runs_in_the_current_directory() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["train.py", "conf.yaml", "tools.py"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let file = |line: &str| {
            let command: Vec<String> = line.split(' ').map(str::to_owned).collect();
            match WorkingDir::of(&command, dir.path()) {
                WorkingDir::Here(_, file) => file,
                WorkingDir::Own => String::new(),
                WorkingDir::Given(_) => panic!(),
            }
        };
        assert_eq!(file("python train.py --lr 1"), "train.py");
        assert_eq!(file("python /srv/x.py --config=conf.yaml"), "conf.yaml");
        assert_eq!(file("python -m tools"), "tools");
        assert_eq!(file("nvidia-smi -L"), "");
        assert_eq!(file("ls . .."), "");
        let line = WorkingDir::of(&["cat <conf.yaml|wc".to_owned()], dir.path());
        assert!(line.remark().unwrap().contains("conf.yaml must exist in /"));
    }

    #[test]
    fn a_given_directory_is_made_absolute() {
        assert_eq!(WorkingDir::given("/srv/x").directory(), "/srv/x");
        assert_eq!(WorkingDir::given("$HOME/x").directory(), "$HOME/x");
        let here = std::env::current_dir().unwrap();
        let beside = WorkingDir::given("../x/.").directory();
        assert_eq!(beside, here.with_file_name("x").display().to_string());
        let odd = WorkingDir::Here("/srv/$x".into(), String::new());
        assert_eq!(odd.directory(), "/srv/\\$x");
    }
}
