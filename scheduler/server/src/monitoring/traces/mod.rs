//! Job traces: the leader reports to a collector how long each job waited, why, and how its
//! attempts ended.
//!
//! A span is built from the job's current state when the event that ends it arrives, so the log
//! stores nothing for traces. A new leader replays the last few seconds in case the previous leader
//! crashed; it builds identical spans, which Jaeger and Tempo show only once. Tracing never delays
//! a command or a plan.

mod job;
mod submission;
mod waits;

use std::collections::HashMap;
use std::sync::Arc;

use prost_types::Timestamp;
use tokio::time::Instant;
use trainyard_proto::v1::{ExecutionState, Job, ProvisioningState, WatchEventType};
use trainyard_runtime::daemon::traces::{TraceId, Traces};
use trainyard_shared::job::accessors::has_ended;

use crate::config::Config;
use crate::context::Context;
use crate::context::term::Leadership;
use crate::replica::events::{Event, Next};
pub use submission::Submission;
use waits::Waits;

/// What a new leader tells again: an election, and the second that spans wait for others.
const LOOK_BACK_S: i64 = 10;
/// Jobs that are remembered because a deletion may take them away in one go.
const SEEN_MAX: usize = 1_000;

/// Opens the way to the collector of the settings.
pub fn start(config: &Config) -> Result<Traces, String> {
    // Nothing of this one member: any of them may send the same span.
    Traces::start(
        config.traces.as_ref(),
        &[("service.name", "trainyard-scheduler")],
    )
}

/// Runs until the leadership is lost.
pub async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    if context.traces.ratio().is_none() {
        return;
    }
    let changes = Arc::clone(&context.changes);
    let mut observer = Observer {
        since: context.clock.now().seconds - LOOK_BACK_S,
        context,
        leadership,
        waits: Waits::default(),
        seen: HashMap::new(),
    };
    let events = &changes.events;
    let mut appended = events.subscribe();
    let (mut position, _) = events.start();
    loop {
        appended.mark_unchanged();
        match events.next(&mut position, |name| name.contains("/jobs/")) {
            Ok(Next::Event { event, .. }) => {
                observer.observe(&event);
                // A new leader scans many jobs, and must not block other tasks.
                tokio::task::coop::consume_budget().await;
            }
            Ok(Next::Later) => tokio::task::yield_now().await,
            Ok(Next::Nothing(_)) => {
                let next = observer.waits.next();
                tokio::select! {
                    changed = appended.changed() => if changed.is_err() { return },
                    () = until(next) => observer.look(),
                }
            }
            Err(overrun) => {
                tracing::warn!("some job traces are incomplete: {overrun}");
                (position, _) = events.end();
                // What became of these may be among what was missed.
                observer.seen.clear();
            }
        }
    }
}

/// Never, without a time.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

struct Observer {
    context: Arc<Context>,
    leadership: Arc<Leadership>,
    /// What happened before, in seconds since 1970, the last leader has told.
    since: i64,
    waits: Waits,
    /// Jobs that wait or are being deleted, as they were last seen.
    seen: HashMap<String, Box<Job>>,
}

impl Observer {
    fn observe(&mut self, event: &Event) {
        let Some(time) = event.time else { return };
        let is_old = time.seconds < self.since;
        match event.kind {
            // What was created long ago has mostly ended, too.
            WatchEventType::Created if !is_old || self.waits_now(&event.name) => {
                self.waits.add(event.revision, &event.name);
            }
            WatchEventType::Updated if !is_old => self.changed(event, &time),
            WatchEventType::Deleted if !is_old => {
                if let Some(job) = self.seen.remove(&event.name) {
                    self.send(&job::deleted(*job, &time), event.revision, &time);
                }
            }
            _ => {}
        }
    }

    fn waits_now(&self, job: &str) -> bool {
        let state = self.context.state();
        let job = state.job(job);
        job.is_some_and(|job| job.execution_state() == ExecutionState::Queued)
    }

    fn changed(&mut self, event: &Event, time: &Timestamp) {
        let job = self.context.job(&event.name);
        // It has been deleted since. That event comes as well.
        let Some(job) = job else { return };
        self.seen.remove(&event.name);
        self.send(&job, event.revision, time);
        if job::waits_again(&job) {
            self.waits.add(job.sequence, &event.name);
        }
        let is_leaving = job.provisioning_state() == ProvisioningState::Deleting;
        if is_leaving && !has_ended(&job) && self.seen.len() < SEEN_MAX {
            self.seen.insert(event.name.clone(), Box::new(job));
        }
    }

    /// Sends what ended for a job with the entry of the log that has this index and time.
    fn send(&self, job: &Job, revision: u64, time: &Timestamp) {
        if self.context.traces.includes(TraceId::of(&job.uid)) {
            let reasons = self.waits.reasons(job.sequence);
            let spans = job::ended(job, revision, time, reasons);
            self.context.traces.send(spans);
        }
    }

    /// Looks why one of the waiting jobs waits.
    fn look(&mut self) {
        let now = self.context.clock.now();
        let (context, leadership, seen) = (&self.context, &self.leadership, &mut self.seen);
        self.waits.look(&now, |name| {
            let state = context.state();
            let explanation = state.explain(name, &leadership.unresponsive(&state), &now)?;
            if explanation.execution_state() == ExecutionState::Queued
                && seen.len() < SEEN_MAX
                && let Some(job) = state.job(name)
            {
                seen.insert(name.to_owned(), Box::new(job.into_owned()));
            }
            Some(explanation)
        });
    }
}
