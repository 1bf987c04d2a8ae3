//! Captures what a command writes.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::output::console::Console;

/// What was written so far.
#[derive(Clone, Default)]
pub(crate) struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedOutput {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CapturedOutput {
    /// A console without a terminal, whose stdout and stderr are captured as one.
    pub(crate) fn console() -> (Self, Console) {
        let output = Self::default();
        let console = Console::plain(Box::new(output.clone()), Box::new(output.clone()));
        (output, console)
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }

    /// Waits until this is written.
    pub(crate) async fn shows(&self, text: &str) {
        let until = async {
            while !self.text().contains(text) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(10), until)
            .await
            .unwrap_or_else(|_| panic!("no {text:?} in {:?}", self.text()));
    }
}
