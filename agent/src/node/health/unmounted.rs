//! Reports the missing mounts that jobs are waiting for, as `JobVolumeFails`, and forgets them at
//! `node accept`. The condition is a warning, because other jobs may not need that storage.

use std::sync::Arc;
use std::time::Duration;

use crate::node::host::Host;
use crate::observed::condition::warning;

/// Time between two checks while a mount is missing.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn watch(host: Arc<Host>) {
    let (known, mut orders) = (&host.mounted.known, host.driver.orders());
    loop {
        let accept_epoch = orders.borrow_and_update().accept_epoch;
        known.accept(accept_epoch);
        let refusals = known.refusals(&host.node);
        let is_missing = !refusals.is_empty();
        let conditions = refusals.into_iter().map(|it| warning("JobVolumeFails", it));
        host.observed
            .set_conditions("unmounted", conditions.collect());
        tokio::select! {
            Ok(()) = orders.changed() => {}
            () = known.refused.notified() => {}
            () = tokio::time::sleep(INTERVAL), if is_missing => {}
        }
    }
}
