//! The local terminal: its size, and raw mode, in which every key goes to the remote command.

use std::io;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use trainyard_proto::v1::TerminalSize;

/// The conventional size, for a terminal that reports none.
const USUAL: TerminalSize = TerminalSize {
    rows: 24,
    columns: 80,
};

/// Size of the terminal at stdin.
#[must_use]
pub fn size() -> TerminalSize {
    let Ok(size) = tcgetwinsize(io::stdin()) else {
        return USUAL;
    };
    match (size.ws_row, size.ws_col) {
        (0, _) | (_, 0) => USUAL,
        (rows, columns) => TerminalSize {
            rows: rows.into(),
            columns: columns.into(),
        },
    }
}

/// Keeps the terminal at stdin in raw mode, and restores the previous mode when dropped.
pub struct RawMode(Termios);

impl RawMode {
    /// Switches the terminal to raw mode.
    pub fn begin() -> io::Result<RawMode> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        set(&raw)?;
        Ok(RawMode(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // A terminal that is gone has no mode.
        let _ = set(&self.0);
    }
}

fn set(mode: &Termios) -> io::Result<()> {
    Ok(tcsetattr(io::stdin(), OptionalActions::Now, mode)?)
}
