//! Applies the GPU filter of an attempt to its cgroups, its environment variables and its container.

use trainyard_proto::v1::Assignment;

use super::problem::Problem;
use super::runner::Runner;
use super::step::Step;
use crate::container::AllowedGpus;
use crate::layout::Layout;
use crate::layout::environment::Environment;
use crate::node::host::Host;
use crate::node::inventory::filter::JobGpus;
use crate::os::controllers::LimitGroup;

/// Indexes of the GPUs that the attempt holds on this node.
pub(super) fn held(assignment: &Assignment) -> &[u32] {
    let own = assignment.nodes.get(assignment.node_index as usize);
    own.map_or(&[], |node| &node.gpus)
}

/// The filter for an attempt that starts now.
pub(super) fn filter_for(host: &Host, assignment: &Assignment) -> Option<JobGpus> {
    let offer = host.driver.offer()?;
    let offer = offer.borrow();
    let offered = offer.as_ref().map_or(&[][..], |offer| &offer.gpus);
    host.gpu_filter.for_job(offered, held(assignment))
}

impl Runner {
    /// Fails the attempt if one of its GPUs was withdrawn after placement: the filter would deny it.
    pub(super) fn check_gpus(&self) -> Step<()> {
        let Some(allowed) = self.progress.gpus.as_ref().map(JobGpus::indexes) else {
            return Ok(());
        };
        let mut held = held(&self.assignment).iter();
        let Some(index) = held.find(|index| !allowed.contains(index)) else {
            return Ok(());
        };
        let error =
            std::io::Error::other("the node no longer offers this GPU; see `trainyard node show`");
        Err(Problem::node(&self.assignment, &format!("GPU {index}"), &error).into())
    }

    /// The cgroup with the attempt's device filter, if it has one.
    pub(super) fn gpu_bound(&self, layout: &Layout) -> Option<LimitGroup> {
        Some(self.progress.gpus.as_ref()?.bound(&layout.group_name()))
    }

    /// Installs the filter for the first process of a container, which no shim starts.
    pub(super) fn gpus_for_container(&self, layout: &Layout) -> Step<Option<AllowedGpus>> {
        let Some(gpus) = &self.progress.gpus else {
            return Ok(None);
        };
        let bound = gpus.bound(&layout.group_name());
        bound
            .make()
            .map_err(|error| Problem::node(&self.assignment, "the job's cgroup", &error))?;
        let uuids = gpus.uuids();
        Ok(Some(AllowedGpus { bound, uuids }))
    }

    /// Without a filter `CUDA_VISIBLE_DEVICES` has the node's indexes, which may have to become UUIDs.
    pub(super) fn name_devices(&self, environment: &mut Environment) {
        if self.progress.gpus.is_none() {
            self.host.driver.name_devices(environment);
        }
    }
}
