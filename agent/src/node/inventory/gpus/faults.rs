//! A GPU that the node does not offer: why, and what would bring it back.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A GPU that the host has and the node does not offer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldGpu {
    /// As for those that are offered; `None`: the driver does not count it.
    pub index: Option<u32>,
    /// Empty: the driver cannot tell.
    pub uuid: String,
    /// Model; may be empty.
    pub model: String,
    /// As for those that are offered.
    #[serde(default)]
    pub address: String,
    /// Why, with the way out.
    pub reason: String,
    /// The kind of reason.
    #[serde(default)]
    pub cause: Cause,
    /// Whether the node is incomplete without it: see `inventory::memory`.
    #[serde(default)]
    pub expected: bool,
    /// Whether an operator has accepted that it does not work.
    #[serde(default)]
    pub accepted: bool,
    /// Whether `trainyard node retry` brings it back.
    #[serde(default)]
    pub until_retry: bool,
    /// The automatic repair that would bring it back.
    #[serde(default)]
    pub remedy: Option<Remedy>,
}

/// What removes the fault of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// A reset of the GPU.
    Reset,
    /// A reboot of the host.
    Reboot,
}

/// Why a GPU is withheld.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// It failed, and so did the jobs on it.
    #[default]
    Failed,
    /// It is faulty, but its running jobs may be able to finish.
    Failing,
    /// The driver no longer lists it.
    Missing,
    /// `exclude_gpus` names it.
    Excluded,
    /// A process that belongs to no job fills it.
    Occupied,
}

impl WithheldGpu {
    pub(crate) fn until(self, remedy: Remedy) -> Self {
        Self {
            remedy: Some(remedy),
            ..self
        }
    }
}

impl fmt::Display for WithheldGpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.index {
            write!(f, "{}: ", title(index, &self.model, &self.uuid))?;
        }
        f.write_str(&self.reason)
    }
}

/// A GPU's name in messages.
pub(super) fn title(index: u32, model: &str, uuid: &str) -> String {
    match (model, uuid) {
        ("", "") => format!("GPU {index}"),
        _ => format!("GPU {index} ({model}, {uuid})"),
    }
}
