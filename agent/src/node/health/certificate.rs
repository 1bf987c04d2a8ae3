//! Warns before the node's certificate expires, because renewal failed or the installation does not
//! renew certificates.
//!
//! Condition `CertificateEnds` (warning): The node's certificate expires within 14 days and has not
//! been [renewed](docs/admin/certificates.md#renew-certificates). Fix: The agent's log gives the
//! reason. You can also issue a new certificate, as the message describes.

use std::time::Duration;

use trainyard_proto::v1::NodeCondition;
use trainyard_runtime::tls::Live;
use trainyard_shared::text::time;

use crate::observed::ObservedState;
use crate::observed::condition::warning;
use crate::os::clock;

/// Short, so that the warning ends with the renewal.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time to issue another one.
const BEFORE_S: i64 = 14 * 86_400;

/// Checks the certificate periodically.
pub(super) async fn watch(node: String, tls: Live, observed: ObservedState) {
    loop {
        let end_s = tls.identity().expires().as_second();
        let found = judge(&node, end_s, clock::wall().seconds);
        observed.set_conditions("certificate", found.into_iter().collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

fn judge(node: &str, end_s: i64, now_s: i64) -> Option<NodeCondition> {
    let end = time::from_seconds(end_s);
    let day: String = clock::rfc3339(&end).chars().take(10).collect();
    let message = format!(
        "the node's certificate expires on {day}, after which no scheduler accepts the node: issue a new certificate with \
         `trainyard-scheduler issue --node {node}`, and restart the agent"
    );
    (now_s > end_s - BEFORE_S).then(|| warning("CertificateEnds", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_weeks_are_left_to_issue_another() {
        let end_s = 1_772_366_399;
        assert_eq!(judge("n1", end_s, end_s - BEFORE_S), None);
        let found = judge("n1", end_s, end_s - BEFORE_S + 1).unwrap();
        assert!(found.message.contains("expires on 2026-03-01"), "{found:?}");
    }
}
