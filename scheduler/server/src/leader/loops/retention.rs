//! Exports and then deletes finished jobs that are past their workspace's retention, and old usage
//! records. Also deletes the scripts that failed Slurm jobs keep for a retry.
//!
//! The export is on disk before the deletion is proposed. If the leader crashes in between, both
//! the file and the jobs remain, and the next leader exports the jobs again to its own directory.
//! The loop must never propose deleting data that it could not export, or any data while the clock
//! is not trusted (see [`crate::replica::clock_trust`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost_types::Timestamp;
use trainyard_core::{Reply, SCRIPT_KEPT_DAYS};
use trainyard_proto::v1::Job;
use trainyard_shared::text::time;
use trainyard_store::v1::{DropScripts, DropUsage, JobReference, RemoveJobs, command::Kind};

use super::retry::{NextStep, after, until};
use crate::context::Context;
use crate::leader::export::{self, ExportError};
use crate::monitoring::warnings;
use crate::peers::clocks;
use crate::peers::site_settings;

/// Jobs that are exported and removed in one go.
const JOBS: usize = 100;
/// Records of usage that are exported in one go.
const RECORDS: usize = 1_000;
/// Jobs that end closer together than this are looked at together.
const GATHER: Duration = Duration::from_secs(1);
/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(100);
/// Pause after an export failed.
const REPAIR: Duration = Duration::from_secs(60);
/// Pause while the time is not sure.
const DOUBT: Duration = Duration::from_secs(10);
/// Longest sleep, so that a step of the host's clock is noticed.
const LONGEST: Duration = Duration::from_secs(600);
const DAY_S: i64 = 86_400;

/// What came of a step.
enum Step {
    /// Look again at once.
    Done,
    /// Look again after this.
    Later(Duration),
    /// The leadership is lost.
    End,
}

/// Removes jobs until the leadership is lost.
pub(super) async fn jobs(context: Arc<Context>) {
    let mut looked: Option<Instant> = None;
    let mut warned = 0;
    loop {
        // Also without anything to remove now and then, so that what is wrong shows before it
        // matters.
        if looked.is_none_or(|at| at.elapsed() >= LONGEST) {
            looked = Some(Instant::now());
            clocks::are_sure(&context).await;
            let found = warnings::history_warnings(&context);
            if found.len() > warned {
                found.iter().for_each(|warning| tracing::warn!("{warning}"));
            }
            warned = found.len();
        }
        let now = context.clock.now();
        let (retired, next) = {
            let state = context.state();
            (state.retired_jobs(&now, JOBS), state.next_retirement())
        };
        if !retired.is_empty() {
            if !clocks::are_sure(&context).await {
                tokio::time::sleep(DOUBT).await;
                continue;
            }
            match retire(&context, now, retired).await {
                Step::Done => {}
                Step::Later(pause) => tokio::time::sleep(pause).await,
                Step::End => return,
            }
            continue;
        }
        let wait = next.map_or(LONGEST, |at| until(&now, &at).min(LONGEST));
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = context.changes.retention.notified() => tokio::time::sleep(GATHER).await,
        }
    }
}

async fn retire(context: &Arc<Context>, now: Timestamp, mut retired: Vec<Job>) -> Step {
    let jobs: Vec<JobReference> = retired
        .iter()
        .map(|job| JobReference {
            name: job.name.clone(),
            uid: job.uid.clone(),
        })
        .collect();
    let dir = context.config.export_dir.clone();
    for job in &mut retired {
        context.state().show_job(job);
    }
    if !write(move || export::jobs(&dir, &now, &retired)).await {
        return Step::Later(REPAIR);
    }
    let count = jobs.len();
    match context.decide(Kind::RemoveJobs(RemoveJobs { jobs })).await {
        Ok(Ok(Reply::Count(0))) => {
            // Without the pause the same jobs would be exported over and over.
            tracing::error!(count, "expired jobs were not removed (a bug)");
            Step::Later(REPAIR)
        }
        Ok(Ok(_)) => {
            tracing::info!(count, "retention removed finished jobs");
            Step::Done
        }
        Ok(Err(refusal)) => {
            tracing::error!(%refusal, "the removal of expired jobs was refused (a bug)");
            Step::Later(REPAIR)
        }
        Err(error) if after("expired jobs", &error) == NextStep::End => Step::End,
        Err(_) => Step::Later(PAUSE),
    }
}

/// Deletes expired scripts until the leadership is lost. A command that is not written is proposed
/// again in the next round.
pub(super) async fn scripts(context: Arc<Context>) {
    loop {
        let before = time::from_seconds(context.clock.now().seconds - SCRIPT_KEPT_DAYS * DAY_S);
        let is_due = context.state().has_scripts_before(&before);
        if is_due && clocks::are_sure(&context).await {
            let command = Kind::DropScripts(DropScripts {
                before: Some(before),
            });
            if let Err(error) = context.decide(command).await
                && matches!(after("expired scripts", &error), NextStep::End)
            {
                return;
            }
        }
        tokio::time::sleep(LONGEST).await;
    }
}

/// Drops records of usage until the leadership is lost: whole days, once a day.
pub(super) async fn usage(context: Arc<Context>) {
    loop {
        let now = context.clock.now();
        let today_s = now.seconds - now.seconds.rem_euclid(DAY_S);
        // A longer time in this member's file may be about to take effect.
        let days = site_settings::in_force(&context).usage_retention_days;
        let days = days.max(context.config.usage_retention_days);
        let before = time::from_seconds(today_s - i64::from(days) * DAY_S);
        let tomorrow = time::from_seconds(today_s + DAY_S);
        match drop_usage(&context, now, before).await {
            Step::Done => tokio::time::sleep(until(&now, &tomorrow).min(LONGEST)).await,
            Step::Later(pause) => tokio::time::sleep(pause).await,
            Step::End => return,
        }
    }
}

async fn drop_usage(context: &Arc<Context>, now: Timestamp, before: Timestamp) -> Step {
    if context.state().usage_ended_before(&before, 0, 1).is_empty() {
        return Step::Done;
    }
    if !clocks::are_sure(context).await {
        return Step::Later(DOUBT);
    }
    let mut exported = 0;
    loop {
        // Records are in order of end and new ones end now, so the place in the list stays good.
        let records = context
            .state()
            .usage_ended_before(&before, exported, RECORDS);
        if records.is_empty() {
            break;
        }
        exported += records.len();
        let dir = context.config.export_dir.clone();
        if !write(move || export::usage(&dir, &now, &records)).await {
            return Step::Later(REPAIR);
        }
    }
    if exported == 0 {
        return Step::Done;
    }
    let command = DropUsage {
        before: Some(before),
    };
    match context.decide(Kind::DropUsage(command)).await {
        Ok(Ok(_)) => {
            tracing::info!(records = exported, "old usage records were removed");
            Step::Done
        }
        Ok(Err(refusal)) => {
            tracing::error!(%refusal, "the removal of old usage records was refused (a bug)");
            Step::Later(LONGEST)
        }
        Err(error) if after("old usage", &error) == NextStep::End => Step::End,
        Err(_) => Step::Later(PAUSE),
    }
}

/// Writes on a thread that may block. False: it did not work, and was said.
pub(super) async fn write(work: impl FnOnce() -> Result<(), ExportError> + Send + 'static) -> bool {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => {
            tracing::error!(%error, "an export failed; retrying in a minute");
            false
        }
        Err(error) => {
            tracing::error!(%error, "an export panicked (a bug)");
            false
        }
    }
}
