//! Binds a new attempt to its CPUs and to the NUMA nodes of its GPUs, and tells its execution log
//! the result.

use std::collections::BTreeMap;

use trainyard_proto::v1::Assignment;

use super::Runner;
use crate::node::host::Host;
use crate::os::numa::{self, Binding};

impl Runner {
    /// Decides once for each attempt. The binding is stored with its progress.
    pub(super) fn bind(&mut self) {
        let bindings = &self.host.bindings;
        let _turn = bindings.turn.lock();
        let near = choose(&self.host, &self.assignment).unwrap_or_else(|why| {
            self.log.line(&format!("not bound to NUMA nodes: {why}"));
            None
        });
        let own = bindings
            .choose_cpus(&self.assignment, near.as_ref(), numa::topology)
            .unwrap_or_else(|why| {
                self.log
                    .line(&format!("not bound to CPUs of its own: {why}"));
                None
            });
        if let Some(binding) = own.or(near) {
            self.log.line(&format!("bound to {binding}"));
            self.reservation = Some(bindings.reserve(&self.assignment, &binding));
            self.progress.binding = Some(binding);
        }
    }
}

fn choose(host: &Host, assignment: &Assignment) -> Result<Option<Binding>, &'static str> {
    let mut gpus = BTreeMap::new();
    if let Some(offer) = host.driver.offer() {
        let offer = offer.borrow();
        let offered = offer.iter().flat_map(|offer| &offer.gpus);
        gpus.extend(offered.filter_map(|gpu| Some((gpu.index, gpu.links.numa_node?))));
    }
    host.bindings.choose(assignment, &gpus, numa::topology)
}
