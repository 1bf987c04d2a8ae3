//! Raises the installation's feature level: to the floor before a term starts, and further once
//! every scheduler supports the next level.
//!
//! Each scheduler's release is known from its stream. An offline scheduler may return with an older
//! release, so the loop waits for it. The level must never exceed what this scheduler itself
//! supports.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trainyard_core::levels::{self, Level};
use trainyard_store::v1::{RaiseFeatureLevel, command::Kind};

use crate::backup::capture;
use crate::context::Context;

/// Pause after the log was overloaded or a member went away at the wrong moment.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause after a backup could not be saved. An old site is closed meanwhile.
const BACKUP_PAUSE: Duration = Duration::from_secs(30);
/// After so long, and then at each interval, the log of this daemon says which member the group
/// waits for.
const FIRST_WARNING: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// Returns when the state has at least the lowest level that runs.
pub(super) async fn reach_floor(context: &Arc<Context>) {
    rise_to(context, Level::FLOOR).await;
}

/// Runs until the group has all that this release knows.
pub(super) async fn run(context: Arc<Context>) {
    rise_to(&context, Level::NEWEST).await;
}

/// The caller stops waiting when the leadership is lost.
async fn rise_to(context: &Arc<Context>, goal: Level) {
    let mut log = context.log.status();
    let mut patience = Instant::now() + FIRST_WARNING;
    loop {
        let group = context.state().feature_level();
        if group.supports(goal) {
            return;
        }
        // A new site waits for all its members, because `lost_data` takes a risen level as proof
        // that each has run. It has nothing to save.
        let is_new = context.is_new_site();
        let next = if is_new || group.supports(Level::FLOOR) {
            levels::next(group, &context.releases())
        } else {
            Some(Level::FLOOR)
        };
        if let Some(next) = next {
            if !is_new && let Err(error) = save_backup(context).await {
                tracing::error!(%error, "the feature level stays until a backup can be saved in data_dir");
                tokio::time::sleep(BACKUP_PAUSE).await;
                continue;
            }
            match context.decide(raise(next)).await {
                Ok(Ok(_)) => continue,
                Ok(Err(refusal)) => tracing::info!(%refusal, "the feature level was not raised"),
                Err(error) => tracing::info!(%error, "the feature level was not raised"),
            }
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        tokio::select! {
            Ok(()) = log.changed() => {}
            () = tokio::time::sleep_until(patience) => {
                patience = Instant::now() + WARNING_INTERVAL;
                if is_new {
                    tracing::warn!("{}", context.no_leader().message());
                } else if let Err(refusal) = context.admit(&context.command(raise(goal))) {
                    tracing::info!("some features of this release cannot be used yet: {refusal}");
                }
            }
        }
    }
}

fn raise(level: Level) -> Kind {
    let level = level.number();
    Kind::RaiseFeatureLevel(RaiseFeatureLevel { level })
}

/// The way back from a higher level.
async fn save_backup(context: &Arc<Context>) -> std::io::Result<()> {
    let context = Arc::clone(context);
    let path = tokio::task::spawn_blocking(move || capture::save_level(&context)).await??;
    tracing::info!(
        "saved {}, which the older release can restore",
        path.display()
    );
    Ok(())
}
