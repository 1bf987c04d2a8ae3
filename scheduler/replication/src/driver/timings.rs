//! How long the replication thread takes for its work, for monitoring.

use trainyard_shared::daemon::prometheus::{Histogram, SHORT};

/// See the module.
#[derive(Debug)]
pub struct Times {
    /// Writes to the log, each with the sync that makes it durable.
    pub writes: Histogram,
    /// Batches of commands that were applied.
    pub applies: Histogram,
}

impl Default for Times {
    fn default() -> Self {
        Self {
            writes: Histogram::new(SHORT),
            applies: Histogram::new(SHORT),
        }
    }
}
