//! The CPU architecture of a node. All nodes of an attempt have the same one, because they run the
//! same programs.

use std::fmt;

use trainyard_proto::v1::Node;

/// In the order in which placement prefers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Architecture {
    /// Also assumed for agents that report none, because their releases had no other packages.
    X86_64,
    /// 64-bit Arm.
    Aarch64,
    /// Any architecture for which there are no packages.
    Other,
}

impl Architecture {
    /// The architecture that the node's agent reports.
    pub(crate) fn of(node: &Node) -> Self {
        match node
            .inventory
            .as_ref()
            .map(|inventory| inventory.architecture.as_str())
        {
            None | Some("" | "x86_64") => Self::X86_64,
            Some("aarch64" | "arm64") => Self::Aarch64,
            Some(_) => Self::Other,
        }
    }

    /// Whether there is more than one architecture among these.
    pub(crate) fn are_mixed(mut all: impl Iterator<Item = Self>) -> bool {
        all.next()
            .is_some_and(|first| all.any(|other| other != first))
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
            Self::Other => "other",
        })
    }
}
