//! The execution log of an attempt or a setup: one timestamped line per step.
//!
//! The log is written to the spool on the agent's disk and copied to the stdouterr directory in the
//! background, so a hung share delays no step. It must never contain command lines or the values of
//! environment variables, which may be secret.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tracing::{debug, warn};
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::private_dir;
use trainyard_shared::job::mask::Mask;
use trainyard_shared::text::{escape, shorten};

use crate::files::job::{JobFiles, JobFilesError};
use crate::isolation::paths::UserPath;
use crate::os::clock;
use crate::os::file::append_private;

/// Most bytes of a message, before it is escaped.
const MAX_LINE: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct ExecutionLog {
    name: String,
    spool: PathBuf,
    file: Option<File>,
    publisher: Option<Publisher>,
    /// Applied to each line.
    pub(crate) mask: Mask,
}

#[derive(Debug)]
struct Publisher {
    copy: Arc<Copy>,
    written: Arc<Notify>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Copy {
    share: Arc<JobFiles>,
    from: PathBuf,
    to: UserPath,
    attempt: u32,
    /// Whether the file on the share is this attempt's.
    begun: AtomicBool,
}

impl Copy {
    async fn run(&self) -> Result<(), JobFilesError> {
        let begun = self.begun.load(Ordering::Relaxed);
        let set_aside = (!begun && self.attempt > 1).then(|| self.attempt - 1);
        self.share.copy(&self.from, &self.to, set_aside).await?;
        self.begun.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl ExecutionLog {
    /// Opens the log, and creates the spool directory if it is missing.
    pub(crate) fn open(spool_dir: &std::path::Path, name: String) -> ExecutionLog {
        let spool = spool_dir.join(&name);
        let file = private_dir::create(spool_dir)
            .and_then(|()| append_private(&spool))
            .inspect_err(
                |error| warn!(path = %spool.display(), %error, "cannot create the execution log"),
            )
            .ok();
        ExecutionLog {
            name,
            spool,
            file,
            publisher: None,
            mask: Mask::default(),
        }
    }

    /// Its name in the stdouterr directory.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Adds a line. It may quote a job's programs, so it is bounded and its control characters are
    /// escaped.
    pub(crate) fn line(&mut self, text: &str) {
        let time = clock::rfc3339(&clock::wall());
        // A message of a program may have several lines; each stands under the same time.
        let text = shorten::cut(self.mask.text(text).trim_end(), MAX_LINE).replace("\r\n", "\n");
        let text = escape::lines(&text).replace('\n', &format!("\n{time} | "));
        debug!("{text}");
        if let Some(file) = &mut self.file
            && let Err(error) = file.write_all(format!("{time} {text}\n").as_bytes())
        {
            warn!(path = %self.spool.display(), %error, "cannot write the execution log");
            self.file = None;
        }
        if let Some(publisher) = &self.publisher {
            publisher.written.notify_one();
        }
    }

    /// From now on lines are brought to the stdouterr directory, too, those written already
    /// included.
    pub(crate) fn publish(
        &mut self,
        share: &Arc<JobFiles>,
        directory: &UserPath,
        attempt: u32,
        begun: bool,
    ) {
        let copy = Arc::new(Copy {
            share: Arc::clone(share),
            from: self.spool.clone(),
            to: directory.join(&self.name),
            attempt,
            begun: AtomicBool::new(begun),
        });
        let written = Arc::new(Notify::new());
        written.notify_one();
        let task = spawn::spawn(copy_each(Arc::clone(&copy), Arc::clone(&written)));
        self.publisher = Some(Publisher {
            copy,
            written,
            task,
        });
    }

    /// Whether the file on the share is this attempt's.
    pub(crate) fn is_on_share(&self) -> bool {
        self.publisher
            .as_ref()
            .is_some_and(|publisher| publisher.copy.begun.load(Ordering::Relaxed))
    }

    /// Brings the last lines to the stdouterr directory; what is written later stays in the spool.
    pub(crate) async fn finish(&mut self) -> Result<(), JobFilesError> {
        let Some(publisher) = self.publisher.take() else {
            return Ok(());
        };
        publisher.task.abort();
        publisher.copy.run().await
    }
}

impl Drop for ExecutionLog {
    fn drop(&mut self) {
        if let Some(publisher) = &self.publisher {
            publisher.task.abort();
        }
    }
}

/// Lines that follow each other faster are brought together, and none while a task is being
/// started.
const DEBOUNCE: Duration = Duration::from_millis(100);

async fn copy_each(copy: Arc<Copy>, written: Arc<Notify>) {
    loop {
        written.notified().await;
        tokio::time::sleep(DEBOUNCE).await;
        if let Err(error) = copy.run().await {
            warn!(to = %copy.to, %error, "cannot copy the execution log to the share");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_programs_output_neither_controls_a_terminal_nor_forges_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = ExecutionLog::open(dir.path(), "execution.log".to_owned());
        log.line(&format!(
            "\u{1b}]0;title\u{7}\rforged\r\n{}",
            "z".repeat(1 << 20)
        ));
        let text = std::fs::read_to_string(dir.path().join("execution.log")).unwrap();
        let (first, second) = text.split_once('\n').unwrap();
        assert!(first.ends_with(r" \u{1b}]0;title\u{7}\rforged"), "{first}");
        assert!(second.contains(" | z") && text.len() < 2 * MAX_LINE);
    }
}
