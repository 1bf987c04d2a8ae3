//! Exports the oldest audit records when there are many, and then deletes them. As in
//! [`super::retention`], records that cannot be exported are kept, but only up to the state's hard
//! limit.

use std::sync::Arc;
use std::time::Duration;

use trainyard_store::v1::{DropAudit, command::Kind};

use super::retention::write;
use super::retry::{NextStep, after};
use crate::context::Context;
use crate::leader::export;

/// Records that are exported in one go.
const RECORDS: usize = 2_000;
/// Least time between two looks.
const GATHER: Duration = Duration::from_millis(200);
/// Pause after an export failed.
const REPAIR: Duration = Duration::from_secs(60);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>) {
    let mut appended = context.changes.events.subscribe();
    loop {
        appended.mark_unchanged();
        let old = context.state().old_audit_records(RECORDS);
        let Some(through) = old.last().map(|record| record.revision) else {
            // Records come with what happens.
            if appended.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(GATHER).await;
            continue;
        };
        let (dir, now) = (context.config.export_dir.clone(), context.clock.now());
        if !write(move || export::audit(&dir, &now, &old)).await {
            tokio::time::sleep(REPAIR).await;
            continue;
        }
        match context.decide(Kind::DropAudit(DropAudit { through })).await {
            Ok(Ok(_)) => {}
            Ok(Err(refusal)) => {
                tracing::error!(%refusal, "exported records were not dropped (a bug)");
                tokio::time::sleep(REPAIR).await;
            }
            Err(error) if after("audit records", &error) == NextStep::End => return,
            Err(_) => tokio::time::sleep(GATHER).await,
        }
    }
}
