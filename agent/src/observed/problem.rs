//! The errors of attempts and setups, in the form that their records keep on disk.

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{BatchAiError, NameValuePair};

/// The description of a SIGKILL whose sender is unknown.
pub(crate) const KILLED: &str = " (SIGKILL: killed from outside, often for lack of memory)";

/// [`BatchAiError`] on the disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// See the protocol.
    pub code: String,
    /// See the protocol.
    pub message: String,
    /// Names and values.
    pub details: Vec<(String, String)>,
}

impl From<&BatchAiError> for Problem {
    fn from(error: &BatchAiError) -> Problem {
        Problem {
            code: error.code.clone(),
            message: error.message.clone(),
            details: error
                .details
                .iter()
                .map(|detail| (detail.name.clone(), detail.value.clone()))
                .collect(),
        }
    }
}

impl From<&Problem> for BatchAiError {
    fn from(problem: &Problem) -> BatchAiError {
        let details = problem.details.iter();
        BatchAiError {
            code: problem.code.clone(),
            message: problem.message.clone(),
            details: details.map(|(name, value)| detail(name, value)).collect(),
        }
    }
}

/// One detail of an error.
pub(crate) fn detail(name: &str, value: impl Into<String>) -> NameValuePair {
    NameValuePair {
        name: name.to_owned(),
        value: value.into(),
    }
}

/// Names the signal behind an exit status above 128.
pub(crate) fn signal_words(exit_code: i32) -> String {
    match exit_code
        .checked_sub(128)
        .map(nix::sys::signal::Signal::try_from)
    {
        Some(Ok(nix::sys::signal::Signal::SIGKILL)) => KILLED.to_owned(),
        Some(Ok(signal)) => format!(" ({signal})"),
        Some(Err(_)) | None => String::new(),
    }
}
