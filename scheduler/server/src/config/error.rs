//! Configuration errors: collects them and suggests the key that was probably meant. It must never
//! correct a value.

use std::path::PathBuf;

/// Why a configuration is not taken.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "{path}: cannot be read: {source}; {}", match source.kind() {
            std::io::ErrorKind::PermissionDenied => {
                "run this command as root, or make the scheduler's user the owner of the file's directory and its contents"
            }
            _ => "specify the file with --config or TRAINYARD_SCHEDULER_CONFIG",
        }
    )]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Something in the file is wrong.
    #[error("{path}:{line}:{column}: {problem}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// Line, from 1.
        line: usize,
        /// Column, from 1.
        column: usize,
        /// The key and what to write instead.
        problem: String,
    },
    /// A flag or variable is wrong.
    #[error("{flag}: {problem}")]
    Override {
        /// The flag.
        flag: &'static str,
        /// What to write instead.
        problem: String,
    },
    /// Several mistakes, a line each, in the order of the file.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Several(Vec<ConfigError>),
}

/// Makes an error of a place in the file and a sentence.
pub(super) type ErrorAt<'a> = &'a dyn Fn(usize, String) -> ConfigError;

/// What is wrong so far.
pub(super) struct ErrorList(pub(super) Vec<ConfigError>);

impl ErrorList {
    /// One more.
    pub(super) fn add(&mut self, mistake: ConfigError) {
        self.0.push(mistake);
    }

    /// What was checked, or one more mistake.
    pub(super) fn unless<T>(&mut self, checked: Result<T, ConfigError>) -> Option<T> {
        checked.map_err(|mistake| self.add(mistake)).ok()
    }

    /// The checked value, or a placeholder after adding the mistake.
    pub(super) fn or_default<T: Default>(&mut self, checked: Result<T, ConfigError>) -> T {
        self.unless(checked).unwrap_or_default()
    }

    /// All of them, in the order of the file.
    pub(super) fn into_error(mut self) -> ConfigError {
        self.0.sort_by_key(|mistake| match mistake {
            ConfigError::Invalid { line, column, .. } => (*line, *column),
            _ => (0, 0),
        });
        match self.0.len() {
            1 => self.0.remove(0),
            _ => ConfigError::Several(self.0),
        }
    }
}

/// Adds to the parser's words which known key was probably meant.
pub(super) fn explain(message: &str) -> String {
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    match quoted.split_first() {
        Some((unknown, known)) if message.starts_with("unknown field") => {
            let best = known
                .iter()
                .map(|k| (strsim::levenshtein(unknown, k), *k))
                .min()
                .filter(|(d, k)| *d <= 2.max(k.len() / 3));
            match best {
                Some((_, meant)) => {
                    format!("{unknown}: there is no such key; did you mean `{meant}`?")
                }
                None => format!(
                    "{unknown}: there is no such key; the valid keys are {}",
                    known.join(", ")
                ),
            }
        }
        _ => message.trim_end().to_owned(),
    }
}
