//! Finds the usage of scripts and steps in the reports of nodes.

use trainyard_proto::v1::ObservedAttempt;
use trainyard_store::v1::command::Kind;

pub(super) fn has_usage(kind: &Kind) -> bool {
    let reports_usage = |attempts: &[ObservedAttempt]| {
        let mut statuses = attempts.iter().flat_map(|attempt| &attempt.status);
        statuses.any(|status| {
            status.task_totals.is_some() || status.steps.iter().any(|step| step.usage.is_some())
        })
    };
    match kind {
        Kind::ReportAttempts(report) => reports_usage(&report.attempts),
        Kind::RegisterNode(node) => {
            let mut views = node.hello.iter().flat_map(|hello| &hello.observed);
            views.any(|view| reports_usage(&view.attempts))
        }
        _ => false,
    }
}
