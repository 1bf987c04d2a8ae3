//! Polls the progress of running attempts, marks those that have stalled, and fails them at their
//! stall timeout.
//!
//! [`trainyard_core::stalls`] decides. Polls and verdicts run as separate tasks, so that a slow
//! node delays few other jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use trainyard_core::stalls::{Verdict, Watched, timed_out, with_stacks};
use trainyard_grpc::node_inside_service_client::NodeInsideServiceClient;
use trainyard_proto::v1::{AttemptProgress, GetProgressHereRequest};
use trainyard_store::v1::{ReportProgress, command::Kind};

use crate::agents::fanout::ask_all;
use crate::agents::logs;
use crate::agents::stacks;
use crate::context::Context;
use crate::context::term::Leadership;

/// Changes of jobs within this time are handled together, because finding the next poll visits all
/// running jobs.
const GATHER: Duration = Duration::from_millis(500);

/// How long a stop waits for the sizes of the logs.
const LIST_WAIT: Duration = Duration::from_secs(5);
/// Nodes asked at the same time.
const AT_ONCE: usize = 64;

type Polled = Vec<(Watched, Vec<AttemptProgress>)>;

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let (mut polls, mut verdicts) = (JoinSet::new(), JoinSet::new());
    let mut level = context.changes.level.subscribe();
    loop {
        let (due, next) = {
            let (state, now_ms) = (context.state(), leadership.now_ms());
            leadership.stalls().due(&state, now_ms)
        };
        if !due.is_empty() {
            polls.spawn(poll(Arc::clone(&context), Arc::clone(&leadership), due));
        }
        let changed = async {
            context.changes.stalls.notified().await;
            tokio::time::sleep(GATHER).await;
        };
        tokio::select! {
            () = leadership.sleep_until(next) => {}
            () = changed => {}
            Ok(()) = level.changed() => {}
            Some(Ok(watched)) = verdicts.join_next() => leadership.stalls().finish(&watched),
            Some(Ok(polled)) = polls.join_next() => {
                let (now, now_ms) = (context.clock.now(), leadership.now_ms());
                let mut stalls = leadership.stalls();
                for (watched, reports) in polled {
                    match stalls.judge(&watched, &reports, &now, now_ms) {
                        Verdict::Unchanged => stalls.finish(&watched),
                        verdict => drop(verdicts.spawn(carry_out(Arc::clone(&context), watched, verdict))),
                    }
                }
            }
        }
    }
}

/// Sends one request to each node. A node without a session is not asked, so its jobs get no
/// verdict.
async fn poll(context: Arc<Context>, leadership: Arc<Leadership>, due: Vec<Watched>) -> Polled {
    let silent = leadership.unresponsive(&context.state());
    let mut requests: BTreeMap<_, GetProgressHereRequest> = BTreeMap::new();
    for watched in &due {
        let running = &watched.running;
        let nodes = running.nodes.iter();
        for node in nodes.filter(|(name, _)| !silent.contains(name)) {
            let request = requests.entry(node.clone()).or_default();
            request.attempts.push(running.target.clone());
            request.watches.push(watched.watch.clone());
            if watched.is_suspended {
                request.suspended.push(running.target.uid.clone());
            }
        }
    }
    let mut reports: BTreeMap<String, Vec<AttemptProgress>> = BTreeMap::new();
    let mut waiting = requests.into_iter();
    let mut running = JoinSet::new();
    loop {
        for (node, request) in waiting.by_ref().take(AT_ONCE - running.len()) {
            running.spawn(ask(Arc::clone(&context), node, request));
        }
        let Some(answer) = running.join_next().await else {
            break;
        };
        for report in answer.unwrap_or_default() {
            reports.entry(report.uid.clone()).or_default().push(report);
        }
    }
    let with_reports = |watched: Watched| {
        let own = reports.remove(&watched.running.target.uid);
        (watched, own.unwrap_or_default())
    };
    due.into_iter().map(with_reports).collect()
}

/// Empty if the node does not respond.
async fn ask(
    context: Arc<Context>,
    node: (String, String),
    request: GetProgressHereRequest,
) -> Vec<AttemptProgress> {
    let answers = ask_all(&context, vec![node], |channel| {
        let request = request.clone();
        async move {
            let mut agent = NodeInsideServiceClient::new(channel);
            Ok(agent.get_progress_here(request).await?.into_inner())
        }
    });
    let answer = answers.await.pop().and_then(|(_, answer)| answer.ok());
    only_asked(&request, answer.unwrap_or_default().attempts)
}

/// Keeps one report for each requested attempt, so that a node cannot stop another node's job or
/// respond in place of a silent node.
fn only_asked(
    request: &GetProgressHereRequest,
    mut reports: Vec<AttemptProgress>,
) -> Vec<AttemptProgress> {
    let mut asked: BTreeSet<&str> = request.attempts.iter().map(|it| it.uid.as_str()).collect();
    reports.retain(|it| asked.remove(it.uid.as_str()));
    reports
}

/// A command that is not written is decided again after the next poll.
async fn carry_out(context: Arc<Context>, watched: Watched, verdict: Verdict) -> Watched {
    match verdict {
        Verdict::Unchanged => {}
        Verdict::Write(command) => write(&context, command).await.unwrap_or_default(),
        Verdict::Stalled(mark) => {
            let found = stacks::collect(&context, &watched.running).await;
            write(&context, with_stacks(mark, &found)).await;
        }
        Verdict::TimedOut(mark) => {
            let target = &watched.running.target;
            let found = stacks::collect(&context, &watched.running).await;
            let mark = with_stacks(mark, &found);
            if write(&context, mark.clone()).await.is_some() {
                let is_saved = stacks::save(&context, &watched.running, &found).await;
                let log = tokio::time::timeout(
                    LIST_WAIT,
                    logs::newest(&context, &target.job, target.attempt),
                )
                .await;
                write(
                    &context,
                    timed_out(mark, &found, is_saved, log.ok().flatten()),
                )
                .await;
            }
        }
    }
    watched
}

async fn write(context: &Context, command: ReportProgress) -> Option<()> {
    let news = match (&command.error, &command.stall) {
        (Some(error), _) => error.message.as_str(),
        (None, Some(_)) => "the job has stalled",
        (None, None) => "the job makes progress again",
    };
    tracing::info!(job = command.job, "{news}");
    let outcome = context.decide(Kind::ReportProgress(command)).await;
    outcome.ok()?.ok().map(drop)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::InsideTarget;

    use super::*;

    #[test]
    fn a_node_reports_only_the_requested_attempts_and_each_once() {
        let request = GetProgressHereRequest {
            attempts: vec![InsideTarget {
                uid: "own".to_owned(),
                ..InsideTarget::default()
            }],
            ..GetProgressHereRequest::default()
        };
        let reports = ["other", "own", "own"].map(|uid| AttemptProgress {
            uid: uid.to_owned(),
            ..AttemptProgress::default()
        });
        assert_eq!(only_asked(&request, reports.to_vec()), reports[1..2]);
    }
}
