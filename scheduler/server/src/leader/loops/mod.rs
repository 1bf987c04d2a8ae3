//! The background loops of the leader: placement, leases, deadlines, deletions, retention, power
//! and others.
//!
//! [`supervise`] starts a term when this scheduler is the leader and its state is complete, runs
//! the loops, and ends the term when the leadership is lost. Changes and timers wake the loops;
//! only those that wait for agents poll.

mod administrators;
mod audit;
mod confirm;
mod deadlines;
mod deletions;
mod fence;
mod first_tokens;
mod heartbeats;
pub(crate) mod history;
mod housekeeping;
mod leases;
mod levels;
mod node_tests;
mod notifications;
mod placement;
mod power;
pub(crate) mod reboots;
mod recovery;
mod repairs;
mod retention;
mod retry;
mod site_settings;
mod stalls;

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use trainyard_replication::Status;
use trainyard_runtime::daemon::spawn::{Boxed, boxed};

use crate::context::Context;
use crate::context::term::Leadership;
use crate::monitoring::traces;
pub use retry::{NextStep, after};

/// Follows the replicated log's idea of who leads, until the daemon stops.
pub async fn supervise(context: Arc<Context>, published: watch::Sender<Option<Arc<Leadership>>>) {
    let mut log = context.log.status();
    loop {
        let term = tokio::select! {
            status = log.wait_for(leads) => match status {
                Ok(status) => status.term,
                // Replication has ended; the daemon ends too.
                Err(_) => return,
            },
            () = context.stopping.cancelled() => return,
        };
        // No loop, session or request sees a state below the floor.
        tokio::select! {
            () = levels::reach_floor(&context) => {}
            _ = log.wait_for(|status| !leads(status) || status.term != term) => continue,
            () = context.stopping.cancelled() => return,
        }
        let leadership = Leadership::of_state(term, &context.state(), context.config.lease);
        let leadership = Arc::new(leadership);
        tracing::info!(term, "leads");
        published.send_replace(Some(Arc::clone(&leadership)));
        let mut loops: JoinSet<()> = all(&context, &leadership).into_iter().collect();
        // An error means that replication has ended, which ends the term as well.
        tokio::select! {
            _ = log.wait_for(|status| !leads(status) || status.term != term) => {}
            () = context.stopping.cancelled() => {}
            // The lease times have changed: the same member starts its term again.
            () = leadership.ended.cancelled() => {}
            () = defect(&mut loops) => {}
        }
        tracing::info!(term, "no longer the leader");
        published.send_replace(None);
        leadership.ended.cancel();
        loops.shutdown().await;
    }
}

/// The loops of one term.
fn all(context: &Arc<Context>, leadership: &Arc<Leadership>) -> Vec<Boxed<()>> {
    let (context, leadership) = (|| Arc::clone(context), || Arc::clone(leadership));
    let mut loops = vec![
        boxed(placement::run(context(), leadership())),
        boxed(leases::run(context(), leadership())),
        boxed(confirm::run(context(), leadership())),
        boxed(heartbeats::run(context(), leadership())),
        boxed(levels::run(context())),
        boxed(site_settings::run(context(), leadership())),
        boxed(recovery::run(context(), leadership())),
        boxed(administrators::run(context())),
        boxed(audit::run(context())),
        boxed(first_tokens::run(context())),
        boxed(deadlines::run(context())),
        boxed(stalls::run(context(), leadership())),
        boxed(node_tests::run(context(), leadership())),
        boxed(reboots::run(context(), leadership())),
        boxed(repairs::run(context(), leadership())),
        boxed(housekeeping::images::run(context())),
        boxed(housekeeping::contexts::run(context())),
        boxed(deletions::run(context())),
        boxed(notifications::run(context())),
        boxed(notifications::time_limits(context())),
        boxed(retention::jobs(context())),
        boxed(retention::usage(context())),
        boxed(retention::scripts(context())),
        boxed(history::run(context(), leadership())),
        boxed(traces::run(context(), leadership())),
    ];
    if let Some(config) = context().config.power.clone() {
        loops.push(boxed(power::run(context(), leadership(), config)));
    }
    if let Some(config) = context().config.fence.clone() {
        loops.push(boxed(fence::run(context(), leadership(), config)));
    }
    loops
}

fn leads(status: &Status) -> bool {
    status.ready && status.leader == Some(status.member_id)
}

/// Resolves when a loop fails because of a bug. The leader then restarts its term.
async fn defect(loops: &mut JoinSet<()>) {
    while let Some(ended) = loops.join_next().await {
        if let Err(error) = ended {
            tracing::error!(%error, "a leader loop panicked (a bug); restarting it");
            return;
        }
    }
    // All ended in order: leadership is about to be lost.
    std::future::pending::<()>().await;
}
