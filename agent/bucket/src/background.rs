//! The threads that serve no program: one aborts the uploads that earlier mounts have left, one
//! uploads logs, and one confirms to the agent that everything is stored.

use std::io::{self, Write};
use std::sync::Arc;
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

use crate::bucket::Bucket;
use crate::record::CONFIRMATION;

const TICK: Duration = Duration::from_millis(500);

pub(crate) fn start(bucket: &Arc<Bucket>) -> io::Result<()> {
    let cleaner = Arc::clone(bucket);
    Builder::new().spawn(move || cleaner.abort_abandoned_uploads())?;
    let sender = Arc::clone(bucket);
    Builder::new().spawn(move || {
        loop {
            sleep(TICK);
            sender.sweep();
            // The record has the failure.
            let _ = sender.upload_due(Instant::now());
        }
    })?;
    let (bucket, listener) = (Arc::clone(bucket), bucket.record.listen()?);
    Builder::new().spawn(move || {
        for mut agent in listener.incoming().flatten() {
            if bucket.upload_all(|node| bucket.is_ready(node)).is_ok() {
                let _ = agent.write_all(&[CONFIRMATION]);
            }
        }
    })?;
    Ok(())
}
