//! Shows the progress of a copy: a bar on a terminal, and otherwise one line at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::ordered;
use crate::output::text::{bytes, count, terminal_safe};

/// The progress display of one copy. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    /// For example `sent`.
    verb: &'static str,
    /// Draws nothing unless stderr is a terminal.
    bar: ProgressBar,
    moved: Arc<AtomicU64>,
}

impl Progress {
    /// `verb` describes the bytes in the summary, such as `sent`.
    pub(crate) fn begin(verb: &'static str) -> Self {
        let bar = if ordered::is_held() {
            ProgressBar::hidden()
        } else {
            ProgressBar::new(0)
        };
        let style = "{wide_msg} {bytes}/{total_bytes} {bytes_per_sec} {eta}";
        if let Ok(style) = ProgressStyle::with_template(style) {
            bar.set_style(style);
        }
        Self {
            verb,
            bar,
            moved: Arc::default(),
        }
    }

    /// Sets the total number of bytes.
    pub(crate) fn expect(&self, total: u64) {
        self.bar.set_length(total);
    }

    /// Shows the name of the current file.
    pub(crate) fn name(&self, name: &str) {
        self.bar.set_message(terminal_safe(name).into_owned());
    }

    /// Counts bytes that the destination already had.
    pub(crate) fn skip(&self, count: u64) {
        self.bar.inc(count);
    }

    /// Counts transferred bytes.
    pub(crate) fn add(&self, count: usize) {
        self.moved.fetch_add(count as u64, Ordering::Relaxed);
        self.skip(count as u64);
    }
    /// Stops the display, and returns the totals.
    pub(crate) fn summary(&self, files: usize) -> String {
        self.stop();
        let moved = bytes(self.moved.load(Ordering::Relaxed));
        format!("{}, {moved} {}", count(files as u64, "file"), self.verb)
    }

    /// Takes the bar away.
    pub(crate) fn stop(&self) {
        self.bar.finish_and_clear();
    }
}
