//! Binds a new attempt to the NUMA nodes of its GPUs, and tells its execution log the result.

use std::collections::BTreeMap;

use trainyard_proto::v1::Assignment;

use super::runner::Runner;
use crate::node::host::Host;
use crate::os::numa::{self, Binding};

impl Runner {
    /// Decides once for each attempt. The binding is stored with its progress.
    pub(super) fn bind(&mut self) {
        match choose(&self.host, &self.assignment) {
            Ok(None) => {}
            Ok(Some(binding)) => {
                self.log.line(&format!("bound to {binding}"));
                self.reservation = Some(self.host.bindings.reserve(&self.assignment, &binding));
                self.progress.binding = Some(binding);
            }
            Err(why) => self.log.line(&format!("not bound to NUMA nodes: {why}")),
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
