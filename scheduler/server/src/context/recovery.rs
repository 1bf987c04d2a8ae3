//! What the recovery after a restore still waits for. The leader ends the recovery when nothing is
//! left, and until then shows the reason as a warning.

use trainyard_core::State;
use trainyard_shared::names::last_segment;

use super::term::Leadership;

/// What jobs from a restored backup still wait for. `None`: nothing.
pub(crate) fn waits_for(state: &State, leadership: &Leadership) -> Option<String> {
    state.recovery()?;
    let spared = leadership.spared.names();
    if !spared.is_empty() {
        return Some(format!(
            "for running jobs that it does not know ({}): let them finish, or stop them with `trainyard resume`",
            spared.join(", ")
        ));
    }
    if let Some(node) = state
        .nodes_unseen_since_restore()
        .next()
        .filter(|_| state.has_witnesses())
    {
        let name = last_segment(node);
        return Some(format!(
            "until {node} has connected: if its host is off, run `trainyard node lost -n {name}`"
        ));
    }
    let left_ms = state
        .recovery()?
        .wait_ms
        .saturating_sub(leadership.now_ms());
    if left_ms > 0 {
        return Some(format!(
            "another {} s, until the leases of the lost schedulers have expired",
            left_ms.div_ceil(1000)
        ));
    }
    if !leadership.read(|table, _| table.leases().have_earlier_leases_expired(state)) {
        return Some(
            "until a majority of the witnesses has been connected for a whole lease".to_owned(),
        );
    }
    if let Some(node) = state.cleaning_nodes().next() {
        return Some(format!(
            "until {node} has stopped the tasks that the lost schedulers started: if it cannot, reboot its host"
        ));
    }
    leadership
        .read(|table, now_ms| table.leases().has_unregistered(now_ms))
        .then(|| "until a node that is connecting has reported its tasks".to_owned())
}
