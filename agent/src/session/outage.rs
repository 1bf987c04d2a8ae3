//! Keeps the node's jobs running while no scheduler leads: asks the witnesses, and extends the
//! lease if a majority has no leader either.
//!
//! The witnesses are also probed in normal operation, so that a firewall between the nodes is
//! reported before an outage.
//!
//! Condition `WitnessesUnreachable` (warning): The node cannot reach a majority of the
//! [witnesses](docs/admin/outages.md#witnesses), so its jobs would not survive an outage of the
//! schedulers. Fix: Allow connections between the agents' ports.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tracing::{debug, warn};
use trainyard_grpc::node_witness_service_client::NodeWitnessServiceClient;
use trainyard_proto::v1::{ConfirmOutageRequest, Witness, WitnessSet};
use trainyard_runtime::tls::{Gate, Live};
use trainyard_shared::names::last_segment;

use super::keeper::Keeper;
use super::lease::{majority, retry_ms};
use crate::observed::ObservedState;
use crate::observed::condition::warning;

/// Longest time for a witness to respond.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Mean time between two probes that succeed, and after a probe that failed.
const PROBE_INTERVAL: Duration = Duration::from_secs(600);
const PROBE_RETRY: Duration = Duration::from_secs(10);
/// Probes that must fail in a row before the node reports it.
const PROBE_FAILURES: u32 = 3;

/// Asks the witnesses of one node.
#[derive(Debug, Clone)]
pub(crate) struct Asker {
    /// Resource name of this node.
    pub(crate) node: String,
    pub(crate) keeper: Arc<Keeper>,
    pub(crate) observed: ObservedState,
    pub(crate) tls: Live,
    pub(crate) gate: Gate,
}

impl Asker {
    /// Extends the lease whenever that is due. Never returns.
    pub(crate) async fn extend(self) {
        let mut witnesses = self.keeper.witnesses();
        // The result of the previous round of this outage.
        let mut logged: Option<bool> = None;
        loop {
            let Some(pause) = witnesses.borrow_and_update().as_ref().and_then(retry_ms) else {
                // The keeper outlives this task.
                let _ = witnesses.changed().await;
                continue;
            };
            let pause = Duration::from_millis(pause);
            let round = self.keeper.round();
            if let Some(round) = round.filter(|_| !self.observed.attempts().is_empty()) {
                let (confirmations, _) =
                    self.ask(&round.set, false, ANSWER_MAX.min(pause * 4)).await;
                let extended = self.keeper.extend(&round, confirmations);
                match (logged.replace(extended), extended) {
                    (Some(true), true) | (Some(false), false) => {}
                    (_, true) => warn!("no scheduler leads; jobs keep running"),
                    (_, false) => warn!(
                        "no scheduler renews the lease, and the witnesses do not confirm an outage; jobs will be stopped when the lease expires"
                    ),
                }
            } else if self.keeper.has_leader() {
                logged = None;
            }
            tokio::select! {
                () = sleep(pause) => {}
                _ = witnesses.changed() => {}
            }
        }
    }

    /// Reports a condition while too few witnesses can be reached. Never returns.
    pub(crate) async fn probe(self) {
        let mut witnesses = self.keeper.witnesses();
        let (mut pause, mut failures) = (PROBE_RETRY, 0);
        loop {
            tokio::select! {
                () = sleep(pause.mul_f64(0.5 + fastrand::f64())) => {}
                _ = witnesses.changed() => {
                    pause = PROBE_RETRY;
                    continue;
                }
            }
            let set = witnesses.borrow().clone().unwrap_or_default();
            let (reached, mut missing) = self.ask(&set, true, ANSWER_MAX).await;
            (pause, failures) = if reached >= majority(&set) {
                (PROBE_INTERVAL, 0)
            } else {
                (PROBE_RETRY, PROBE_FAILURES.min(failures + 1))
            };
            missing.sort();
            let found = (failures == PROBE_FAILURES).then(|| {
                let message = format!(
                    "the node cannot reach the witnesses {}, so its jobs would not survive an outage of the schedulers: allow \
                     connections between the agents",
                    missing.join(", ")
                );
                warning("WitnessesUnreachable", message)
            });
            self.observed
                .set_conditions("witnesses", found.into_iter().collect());
        }
    }

    /// Asks all witnesses at once, until a majority has agreed: to a probe by responding, otherwise
    /// by confirming. Returns how many agreed, and those that are known not to.
    async fn ask(&self, set: &WitnessSet, probe: bool, limit: Duration) -> (usize, Vec<String>) {
        let mut questions = JoinSet::new();
        for witness in set.witnesses.iter().cloned() {
            let this = self.clone();
            questions.spawn(async move {
                let answer = timeout(limit, this.ask_one(&witness, probe)).await;
                let answer = answer.unwrap_or_else(|elapsed| Err(elapsed.into()));
                debug!(witness.node, probe, ?answer, "asked a witness");
                (witness, answer.is_ok_and(|confirmed| confirmed || probe))
            });
        }
        let (mut agreed, mut others) = (0, Vec::new());
        while agreed < majority(set) {
            match questions.join_next().await {
                Some(Ok((_, true))) => agreed += 1,
                Some(Ok((witness, false))) => {
                    others.push(format!(
                        "{} ({})",
                        last_segment(&witness.node),
                        witness.address
                    ));
                }
                Some(Err(_)) => {}
                None => break,
            }
        }
        (agreed, others)
    }

    async fn ask_one(
        &self,
        witness: &Witness,
        probe: bool,
    ) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        if witness.node == self.node {
            return Ok(!probe && self.keeper.confirm_outage());
        }
        // The connector adds TLS, and checks that the certificate is the witness's.
        let connector = self
            .tls
            .node_connector(&witness.node, self.gate.clone(), None, ANSWER_MAX);
        let endpoint = Endpoint::from_shared(format!("http://{}", witness.address))?;
        let mut client =
            NodeWitnessServiceClient::new(endpoint.connect_with_connector(connector).await?);
        let response = client
            .confirm_outage(ConfirmOutageRequest { probe })
            .await?;
        Ok(response.into_inner().confirmed)
    }
}
