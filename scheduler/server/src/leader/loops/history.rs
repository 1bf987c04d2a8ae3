//! Samples the site for the usage history, and writes many samples to the log in one entry.
//!
//! - The leader samples every 5 seconds. It writes the samples to the log once a minute, or every
//!   five minutes if nothing has changed, and before it stops or hands over. The history therefore
//!   survives restarts and changes of leader, and is part of backups. A crash loses the samples
//!   that were not written yet.
//! - A step without samples has no row. `sampled_seconds` in CSV and JSON says how much of a step
//!   was sampled.
//! - At most 64 clusters and 64 workspaces have a history of their own, in the order in which they
//!   were first used. The site's history always includes all of them.
//! - The history of a cluster or a workspace is deleted with it.

use std::sync::Arc;
use std::time::Duration;

use trainyard_store::v1::command::Kind;

use crate::context::Context;
use crate::context::term::Leadership;

/// Seconds between two samples.
const INTERVAL_S: u64 = 5;
/// Samples in one entry: a minute if the site has changed, and otherwise five.
const CHANGED_SAMPLES: u32 = 12;
const UNCHANGED_SAMPLES: u32 = 60;
/// Longest that the last entry of a leader delays its handover.
const LAST_WRITE: Duration = Duration::from_millis(250);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let (mut last, mut has_changed, mut count) = (None, false, 0);
    let interval = Duration::from_secs(INTERVAL_S);
    let mut pace = tokio::time::interval_at(tokio::time::Instant::now() + interval, interval);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        pace.tick().await;
        let site = {
            let (samples, now) = (leadership.usage.samples(), context.clock.now());
            let state = context.state();
            state.sample_history(&mut leadership.usage.pending(), &samples, &now, INTERVAL_S)
        };
        has_changed |= last.replace(site) != Some(site);
        count += 1;
        if count >= UNCHANGED_SAMPLES || has_changed && count >= CHANGED_SAMPLES {
            (has_changed, count) = (false, 0);
            write(&context, &leadership).await;
        }
    }
}

/// Writes the remaining samples before this scheduler hands its leadership over or stops.
pub(crate) async fn write_last(context: &Context) {
    if let Ok(leadership) = context.leading() {
        let _ = tokio::time::timeout(LAST_WRITE, write(context, &leadership)).await;
    }
}

/// Samples that cannot be written become a gap: a second try could count them twice.
async fn write(context: &Context, leadership: &Leadership) {
    let pending = std::mem::take(&mut *leadership.usage.pending());
    let Some(command) = pending.to_command() else {
        return;
    };
    // Not through `Context::decide`, which would record the entry as the command of the request
    // that is being served.
    let command =
        trainyard_core::levels::command(Kind::RecordHistory(command), context.clock.now());
    let command = prost::Message::encode_to_vec(&command);
    if let Err(error) = context.log.propose(command).await {
        tracing::debug!(%error, "samples were not added to the usage history");
    }
}
