//! Health checks of the host, so that no job starts where it cannot run.
//!
//! Each file checks one thing. [`custom_checks`] runs the administrator's checks, and
//! [`crate::node::inventory::driver`] checks the GPUs. Findings become node conditions. A condition
//! of severity *error* keeps new jobs off the node until it clears; running jobs are not affected.

mod certificate;
pub(crate) mod clock;
mod containers;
pub mod custom_checks;
pub(crate) mod infiniband;
mod outage_checks;
pub(crate) mod outages;
pub(crate) mod processes;
pub mod storage;
mod unmounted;
mod volumes;

use std::sync::Arc;

use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::Live;

use crate::config::Check;
use crate::node::disk;
use crate::node::host::Host;

pub(crate) use volumes::{VolumeRequest, broken as broken_volume};

/// Starts the periodic checks. The disk has been checked when this returns.
pub fn start(host: &Arc<Host>, checks: &[Check], tls: Live) {
    disk::check_space(host);
    spawn::spawn(disk::watch(Arc::clone(host)));
    if let Some(runtime) = host.containers.clone() {
        spawn::spawn(runtime.clone().keep_reserve());
        spawn::spawn(containers::watch(runtime, host.observed.clone()));
    }
    let observed = || host.observed.clone();
    spawn::spawn(volumes::watch(Arc::clone(host)));
    let swept = Arc::clone(host);
    spawn::spawn(async move { swept.on_demand.sweep(&swept.helper, &swept.mounted).await });
    spawn::spawn(unmounted::watch(Arc::clone(host)));
    spawn::spawn(outages::watch(Arc::clone(host)));
    spawn::spawn(infiniband::watch(Arc::clone(host)));
    spawn::spawn(processes::watch(host.helper.clone(), observed()));
    let node = host.node.clone();
    spawn::spawn(certificate::watch(node, tls, observed()));
    custom_checks::start(checks, host.dirs.checks_file(), &host.observed);
}
