//! The state of a GPU's links, as the helper process reports it.

use serde::{Deserialize, Serialize};

/// The links of one GPU at one moment. `None`: unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub(super) uuid: String,
    /// NVLinks that are up.
    pub(super) nvlinks: Option<u32>,
    /// `healthMask` of `nvmlGpuFabricInfoV_t`.
    pub(super) fabric_health: u32,
    /// Current PCIe lanes, and the most that the card and its slot support.
    pub(super) width: Option<(u32, u32)>,
    /// Current PCIe generation, and the highest that the card and the host support.
    pub(super) generation: Option<(u32, u32)>,
    /// From 0, the fastest, to 15.
    pub(super) performance_state: Option<u32>,
    pub(super) is_busy: bool,
}
