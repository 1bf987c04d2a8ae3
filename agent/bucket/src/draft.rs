//! What programs have done to a file, and from that when it is uploaded and what it may replace.
//! Sends no request, and reads no clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::store::{Condition, Object, Version};

/// The shortest time between two uploads in the background.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Each upload sends the whole file, so a larger log waits longer.
const BACKGROUND_BYTES_PER_SECOND: u64 = 250_000;

fn interval(size: u64) -> Duration {
    INTERVAL_MIN.max(Duration::from_secs(size / BACKGROUND_BYTES_PER_SECOND))
}

/// Lets the store get a file as it was at one moment, while programs go on appending.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// Held while the copy is downloaded.
    pub(crate) filling: Mutex<()>,
    /// Held during an upload.
    pub(crate) sending: Mutex<()>,
    /// How many bytes that upload sends, which must not change. Held during a change.
    pub(crate) frozen: Mutex<u64>,
    pub(crate) thawed: Condvar,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Draft {
    pub(crate) gate: Arc<Gate>,
    /// The first change since the last upload began.
    pub(crate) changed: Option<Instant>,
    /// Whether those changes go beyond creating or emptying the file.
    pub(crate) is_written: bool,
    /// Whether a program has emptied the file to rewrite it.
    pub(crate) is_rewritten: bool,
    /// Whether it was opened with `O_APPEND`.
    pub(crate) is_appended: bool,
    /// The ID of the last upload.
    pub(crate) uploaded: Option<String>,
    /// Ends the key while this mount's version is stored beside another one.
    pub(crate) suffix: String,
}

/// What an upload does about the object that the store has.
#[derive(Debug)]
pub(crate) enum Step {
    Send(Condition),
    /// It is this upload, whose response was lost.
    Done(Version),
    /// The file has no data, and another writer's has.
    Skip,
    Conflict(Version),
}

impl Draft {
    /// Whether the upload replaces whatever the store has.
    pub(crate) fn replaces_any(&self) -> bool {
        self.is_rewritten && self.is_written
    }

    /// Returns the changes for an upload, and starts to record the next ones.
    pub(crate) fn take(&mut self) -> Draft {
        let taken = self.clone();
        self.is_rewritten &= !self.is_written;
        (self.changed, self.is_written) = (None, false);
        taken
    }

    pub(crate) fn is_due(&self, size: u64, now: Instant) -> bool {
        self.changed
            .is_some_and(|since| now >= since + interval(size))
    }

    /// `base`: the version that the changes started from. `id`: that of this upload.
    pub(crate) fn step(&self, base: Option<&Version>, found: Option<Object>, id: &str) -> Step {
        let Some(Object { version, upload_id }) = found else {
            return Step::Send(Condition::Absent);
        };
        let is_upload = |id: &str| upload_id.as_deref() == Some(id);
        // On S3, a rewrite with the same bytes has the same ETag.
        let is_base = |base: &Version| {
            base.matches(&version) && (self.is_written || base.has_time_of(&version))
        };
        if is_upload(id) {
            Step::Done(version)
        } else if base.is_some_and(is_base)
            || self.uploaded.as_ref().is_some_and(|id| is_upload(id))
            || version.size == 0
        {
            Step::Send(version.condition())
        } else if self.is_written {
            Step::Conflict(version)
        } else {
            Step::Skip
        }
    }
}
