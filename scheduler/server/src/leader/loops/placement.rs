//! Places jobs: computes a plan from the current state, proposes it, and repeats until there is
//! nothing to do. The loop wakes on changes, and when time alone can change the plan (an idle
//! delay, a quota period).
//!
//! Only one plan is in flight at a time. `apply` verifies each part again, so an outdated plan is
//! harmless. The same plan must never be proposed twice in a row: if it did not change the state
//! the first time, it will not the second time.

use std::sync::Arc;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use trainyard_core::deadlines::postpone_evictions;
use trainyard_core::placement::{self, Next, Planner};
use trainyard_store::v1::{ApplyPlan, command::Kind};

use super::retry::{NextStep, after, until};
use crate::context::Context;
use crate::context::term::Leadership;
use crate::peers;

/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(20);

/// Longest sleep, so that a step of the host's clock is noticed.
const LONGEST: Duration = Duration::from_secs(60);
/// Longest sleep while only this member's clock says that the deadline of a drain has passed.
const POSTPONED: Duration = Duration::from_secs(5);
/// A pass that takes no longer than this may be repeated at once.
const BRIEF: Duration = Duration::from_millis(2);
/// Shortest sleep: what time alone changes is not urgent to the millisecond.
const SHORTEST: Duration = Duration::from_millis(100);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let mut planner = Planner::default();
    loop {
        let (mut plan, mut wait, took) = match plan(&context, &leadership).await {
            Ok(planned) => planned,
            Err(error) => {
                tracing::error!(%error, "placement panicked (a bug); it runs again at the next change");
                (ApplyPlan::default(), LONGEST, Duration::ZERO)
            }
        };
        if !plan.idle_stops.is_empty()
            || !plan.trial_ends.is_empty()
            || plan.preemptions.iter().any(|it| !it.node.is_empty())
        {
            let now = peers::majority_time(&context).await;
            postpone_evictions(&context.state(), &mut plan, &now);
            wait = wait.min(POSTPONED);
        }
        let plan = match planner.next(plan) {
            Next::Propose(plan) => plan,
            next => {
                if let Next::Stuck(plan) = next {
                    tracing::error!(
                        starts = plan.starts.len(),
                        assignments = plan.assignments.len(),
                        releases = plan.releases.len(),
                        targets = plan.targets.len(),
                        "a plan had no effect (a bug); placement waits for a change"
                    );
                }
                // Pause for a multiple of the pass. When thousands of agents reconnect, a pass for
                // each would take a CPU from them.
                if took > BRIEF {
                    tokio::time::sleep((took * 9).min(SHORTEST)).await;
                }
                tokio::select! {
                    () = context.changes.placement.notified() => {}
                    () = tokio::time::sleep(wait.max(SHORTEST)) => {}
                }
                continue;
            }
        };
        match context.decide(Kind::ApplyPlan(plan)).await {
            Ok(Ok(_)) => {}
            Ok(Err(refusal)) => tracing::warn!(%refusal, "a plan was refused"),
            Err(error) if after("plan", &error) == NextStep::End => return,
            Err(_) => {
                planner.dropped();
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Returns a plan, the time until it may change without a command, and its CPU time. Runs on its
/// own thread, because a long queue takes a while.
async fn plan(
    context: &Arc<Context>,
    leadership: &Arc<Leadership>,
) -> Result<(ApplyPlan, Duration, Duration), tokio::task::JoinError> {
    let context = Arc::clone(context);
    let leadership = Arc::clone(leadership);
    tokio::task::spawn_blocking(move || {
        let began = processor_time();
        let state = context.state();
        let unresponsive = leadership.unresponsive(&state);
        let now = context.clock.now();
        let wait = placement::next_change(&state, &now).map_or(LONGEST, |at| until(&now, &at));
        let plan = placement::plan(&state, &unresponsive, &now);
        let took = processor_time().saturating_sub(began);
        (plan, wait.min(LONGEST), took)
    })
    .await
}

/// The CPU time of this thread. Elapsed time would lengthen the pauses on a busy host.
fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}
