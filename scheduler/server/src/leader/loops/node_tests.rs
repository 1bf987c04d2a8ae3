//! Starts automatic node tests, and deletes test jobs that are left over or in the way: see
//! [`trainyard_core::node_tests`].

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use trainyard_core::node_tests::{self, Orders};
use trainyard_proto::v1::{NodeTestResult, NodeTestStatus, TestNodesRequest};
use trainyard_runtime::daemon::spawn::boxed;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{Delete, RecordNodeTest, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;
use crate::leader::node_test::Test;

/// Changes that come closer together than this are handled together.
const GATHER: Duration = Duration::from_millis(50);
/// Pause between two automatic tests, so that a test that cannot start is not repeated at once.
const PAUSE: Duration = Duration::from_secs(2);
/// Pause after an error, which may last until an operator fixes its cause.
const ERROR_PAUSE: Duration = Duration::from_secs(60);
/// Longest sleep in seconds, so that a step of the host's clock is noticed.
const LONGEST_S: u64 = 60;

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let policy = context.config.node_test.policy;
    let mut running: JoinSet<()> = JoinSet::new();
    loop {
        let (surplus, mut orders) = {
            let (state, now) = (context.state(), context.clock.now());
            let tests = context.changes.running_tests.borrow().clone();
            let is_in_use = |job: &str| tests.iter().any(|prefix| job.starts_with(prefix));
            let is_silent = |node: &str| !leadership.is_connected(node);
            (
                node_tests::surplus_jobs(&state, is_in_use, &now),
                node_tests::orders(&state, policy, is_silent, &now),
            )
        };
        let deletions = surplus.into_iter().map(|name| {
            Kind::DeleteJob(Delete {
                name,
                ..Delete::default()
            })
        });
        let commands: Vec<Kind> = deletions.chain(orders.hold.drain(..).map(hold)).collect();
        let is_settled = commands.is_empty();
        for command in commands {
            // A refusal means that the job or the node is already gone.
            if let Err(error) = context.decide(command).await
                && after("node test", &error) == NextStep::End
            {
                return;
            }
        }
        if is_settled {
            let next_s = orders
                .next_s
                .map_or(LONGEST_S, |it| it.unsigned_abs().min(LONGEST_S));
            if running.is_empty() && !orders.due.is_empty() {
                running.spawn(boxed(test(Arc::clone(&context), orders)));
            }
            tokio::select! {
                () = context.changes.node_tests.notified() => {}
                () = tokio::time::sleep(Duration::from_secs(next_s)) => {}
                Some(_) = running.join_next() => {}
            }
        }
        tokio::time::sleep(GATHER).await;
    }
}

fn hold(node: String) -> Kind {
    Kind::RecordNodeTest(RecordNodeTest {
        node,
        status: Some(NodeTestStatus {
            result: NodeTestResult::Pending.into(),
            ..NodeTestStatus::default()
        }),
        passed_checks: Vec::new(),
        automatic: true,
    })
}

async fn test(context: Arc<Context>, orders: Orders) {
    let nodes = [orders.due.clone(), orders.partners].concat();
    let request = TestNodesRequest {
        nodes,
        ..TestNodesRequest::default()
    };
    let test = Test::new(context, request, true);
    let result = test.run(&|_| {}).await;
    match result {
        Ok(report) => {
            for node in report
                .nodes
                .iter()
                .filter(|it| orders.due.contains(&it.name))
            {
                let result = node.result().as_str_name().rsplit('_').next();
                tracing::info!(
                    node = last_segment(&node.name),
                    result,
                    "automatic node test"
                );
                test.record(node).await;
            }
        }
        Err(error) => {
            tracing::warn!(error = error.message(), "an automatic node test stopped");
            // The leader's loop deletes the test's jobs only after it is dropped.
            drop(test);
            return tokio::time::sleep(ERROR_PAUSE).await;
        }
    }
    tokio::time::sleep(PAUSE).await;
}
