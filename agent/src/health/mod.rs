//! Looks after the host: says what is wrong with it, so that no job starts where it could not run.
//!
//! Each file looks at one thing; [`program`] runs the checks of the administrator, and [`crate::inventory::driver`] looks at the GPUs. What
//! they find are conditions of the node; one of severity *error* keeps new jobs away until it is gone. Jobs that run are left alone.

mod certificate;
pub(crate) mod clock;
mod processes;
pub mod program;
pub mod storage;
mod volumes;

use std::sync::Arc;

use trainyard_shared::daemon::spawn;
use trainyard_shared::tls::Live;

use crate::condition::warning;
use crate::container::Runtime;
use crate::disk;
use crate::host::Host;
use program::Check;
pub(crate) use volumes::{VolumeRequest, broken as broken_volume};

/// Begins to look, and goes on for as long as the runtime lives. What is wrong with the disk is known when this returns.
pub fn start(host: &Arc<Host>, checks: &[Check], tls: Live) {
    disk::glance(host);
    spawn::spawn(disk::watch(Arc::clone(host)));
    let lacks = host.containers.as_ref().and_then(Runtime::shortcoming);
    let lacks = lacks.map(|lacks| {
        let message = format!("containers may get no GPU: {lacks}; then start the agent again");
        warning("ContainersLackGpus", message)
    });
    host.observed
        .set_conditions("containers", lacks.into_iter().collect());
    let observed = || host.observed.clone();
    spawn::spawn(volumes::watch(Arc::clone(host)));
    let program = host.helper.program().path().to_owned();
    spawn::spawn(processes::watch(program, observed()));
    let node = host.node.clone();
    spawn::spawn(certificate::watch(node, tls, observed()));
    for check in checks {
        spawn::spawn(program::watch(check.clone(), host.observed.clone()));
    }
}
