//! Resolves the names of all schedulers and witnesses while the name service works, and reports
//! when it does not.
//!
//! Condition `NameLookupFails` (warning): The name of a scheduler no longer resolves, and the agent
//! uses its last known address. Fix: Check the name service, or remove a scheduler that no longer
//! exists from `agent.toml`.

use std::sync::Arc;

use tokio::sync::watch;
use trainyard_runtime::client::renewal::RenewalTarget;
use trainyard_runtime::daemon::known_hosts::{INTERVAL, KnownHosts};
use trainyard_runtime::rpc::addresses;

use super::keeper::Keeper;
use crate::observed::ObservedState;
use crate::observed::condition::warning;

/// Never returns. `configured`: the schedulers in agent.toml; `learned` has those that the leader
/// names.
pub(crate) async fn remember(
    mut known: KnownHosts,
    configured: Vec<String>,
    mut learned: watch::Receiver<RenewalTarget>,
    (lease, observed): (Arc<Keeper>, ObservedState),
) {
    let mut witnesses = lease.witnesses();
    loop {
        let mut schedulers = configured.clone();
        schedulers.extend_from_slice(&learned.borrow_and_update().schedulers);
        schedulers.sort();
        schedulers.dedup();
        let set = witnesses.borrow_and_update().clone().unwrap_or_default();
        let others = set.witnesses.into_iter().map(|witness| witness.address);
        let all: Vec<String> = schedulers.iter().cloned().chain(others).collect();
        known.refresh(&all).await;
        let failing = addresses::system().failing(&schedulers).join(", ");
        let found = (!failing.is_empty()).then(|| {
            let message = format!(
                "the node cannot resolve {failing}, and uses the last known addresses: check the name service, or remove schedulers \
                 that no longer exist from agent.toml"
            );
            warning("NameLookupFails", message)
        });
        observed.set_conditions("names", found.into_iter().collect());
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            Ok(()) = learned.changed() => {}
            Ok(()) = witnesses.changed() => {}
        }
    }
}
