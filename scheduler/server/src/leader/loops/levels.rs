//! Raises the installation's feature level once every scheduler supports the next level.
//!
//! Each scheduler's release is known from its stream. An offline scheduler may return with an older
//! release, so the loop waits for it. The level must never exceed what this scheduler itself
//! supports.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trainyard_core::levels::{self, Level};
use trainyard_store::v1::{RaiseFeatureLevel, command::Kind};

use super::retry::{NextStep, after};
use crate::backup::capture;
use crate::context::Context;

/// Pause after the log was overloaded or a member went away at the wrong moment.
const PAUSE: Duration = Duration::from_millis(500);
/// After so long, and again after as long, the log of this daemon says which member the group waits
/// for.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// Runs until the leadership is lost, or the group has all that this release knows.
pub(super) async fn run(context: Arc<Context>) {
    let mut log = context.log.status();
    let mut patience = Instant::now() + WARNING_INTERVAL;
    loop {
        let group = context.state().feature_level();
        if group.supports(Level::NEWEST) {
            return;
        }
        if let Some(next) = levels::next(group, &context.releases()) {
            if let Err(error) = save_backup(&context).await {
                tracing::error!(%error, "the feature level stays until a backup can be saved in data_dir");
                tokio::time::sleep(WARNING_INTERVAL).await;
                continue;
            }
            let level = next.number();
            let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
            match context.decide(raise).await {
                Ok(Ok(_)) => continue,
                Ok(Err(refusal)) => tracing::info!(%refusal, "the feature level was not raised"),
                Err(error) if after("feature level", &error) == NextStep::End => return,
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
        tokio::select! {
            // An error means that replication has ended, and the term with it.
            changed = log.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(patience) => {
                patience = Instant::now() + WARNING_INTERVAL;
                let level = Level::NEWEST.number();
                let newest = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
                if let Err(refusal) = context.admit(&context.command(newest)) {
                    tracing::info!("some features of this release cannot be used yet: {refusal}");
                }
            }
        }
    }
}

/// The way back from a higher level. A new site has nothing to save.
async fn save_backup(context: &Arc<Context>) -> std::io::Result<()> {
    let is_first = context.state().feature_level() == Level::LOWEST;
    if is_first && context.state().workspaces("", 1).is_empty() {
        return Ok(());
    }
    let context = Arc::clone(context);
    let path = tokio::task::spawn_blocking(move || capture::save_level(&context)).await??;
    tracing::info!(
        "saved {}, which the older release can restore",
        path.display()
    );
    Ok(())
}
