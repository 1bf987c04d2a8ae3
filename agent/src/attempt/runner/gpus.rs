//! Applies the GPU filter of an attempt to its cgroups, its environment variables and its
//! container.

use trainyard_proto::v1::Assignment;
use trainyard_shared::job::gpu_sharing::card_of;

use super::Runner;
use crate::attempt::interrupt::Step;
use crate::attempt::problem::Problem;
use crate::attempt::record::Progress;
use crate::container::AllowedGpus;
use crate::layout::Layout;
use crate::layout::environment::Environment;
use crate::node::host::Host;
use crate::node::inventory::access::{Allocation, GpuAccess};
use crate::node::inventory::filter::JobGpus;
use crate::os::controllers::LimitGroup;

/// Indexes of the GPUs that the attempt holds on this node.
pub(in crate::attempt) fn held(assignment: &Assignment) -> &[u32] {
    let own = assignment.nodes.get(assignment.node_index as usize);
    own.map_or(&[], |node| &node.gpus)
}

fn has_whole_node(assignment: &Assignment) -> bool {
    let own = assignment.nodes.get(assignment.node_index as usize);
    own.is_some_and(|node| node.whole_node)
}

/// Decides the filter of an attempt that starts now, and how the attempt reaches its GPUs.
pub(super) fn grant(host: &Host, assignment: &Assignment, progress: &mut Progress) {
    let offer = host.driver.offer();
    let offer = offer.as_ref().map(|offer| offer.borrow());
    let offered = offer.as_ref().and_then(|offer| offer.as_ref());
    let offered = offered.map_or(&[][..], |offer| &offer.gpus);
    if offer.is_some() {
        progress.gpus = host.gpu_filter.for_job(offered, held(assignment));
    }
    let own = Allocation {
        gpus: held(assignment),
        whole_node: has_whole_node(assignment),
        is_filtered: progress.gpus.is_some(),
        replicas: host.gpu_replicas,
    };
    progress.gpu_access = GpuAccess::new(offered, own);
    let former = offer.as_ref().and_then(|it| it.as_ref());
    let former = former.map_or(0, |it| it.former_count);
    if has_whole_node(assignment) && former > offered.len() {
        progress.gpu_access.notes.push(format!(
            "warning: the job has this whole node, but only {} of the {former} GPUs that the node once had; an operator has accepted it \
             without the others",
            offered.len()
        ));
    }
    if let Some(user) = &mut progress.user {
        for group in progress.gpu_access.groups() {
            if !user.credentials.groups.contains(&group) {
                user.credentials.groups.push(group);
            }
        }
    }
}

impl Runner {
    /// Fails the attempt if the driver has failed or one of its GPUs was withdrawn after placement.
    pub(super) fn check_gpus(&self) -> Step<()> {
        let needs_driver = !self.progress.launched && !held(&self.assignment).is_empty();
        if let Some(fault) = self.host.driver.common_fault().filter(|_| needs_driver) {
            return Err(Problem::node(&self.assignment, "its GPUs", &fault).into());
        }
        let occupied = self.host.driver.occupied(held(&self.assignment));
        if let Some((index, reason)) = occupied.filter(|_| !self.progress.launched) {
            return Err(Problem::node(&self.assignment, &format!("GPU {index}"), &reason).into());
        }
        let filtered = self.progress.gpus.as_ref().map(JobGpus::indexes);
        let Some(allowed) = filtered.or_else(|| self.progress.gpu_access.order.clone()) else {
            return Ok(());
        };
        // Two replicas of one card count as one GPU.
        let is_allowed = |index: u32| {
            if self.progress.gpu_access.mig_uuids().is_empty() {
                allowed.iter().any(|it| card_of(*it) == card_of(index))
            } else {
                allowed.contains(&index)
            }
        };
        let mut held = held(&self.assignment).iter();
        let Some(index) = held.find(|index| !is_allowed(**index)) else {
            return Ok(());
        };
        let error = "the node no longer offers this GPU; see `trainyard node show`";
        Err(Problem::node(&self.assignment, &format!("GPU {index}"), &error).into())
    }

    /// Says once what is special about the attempt's GPUs.
    pub(super) fn log_gpu_notes(&mut self) {
        for note in std::mem::take(&mut self.progress.gpu_access.notes) {
            self.log.line(&note);
        }
    }

    /// The cgroup with the attempt's device filter, if it has one.
    pub(super) fn gpu_bound(&self, layout: &Layout) -> Option<LimitGroup> {
        Some(self.progress.gpus.as_ref()?.bound(&layout.group_name()))
    }

    /// The filter for the first process of a container, which no shim starts.
    pub(super) fn gpus_for_container(&self, layout: &Layout) -> Option<AllowedGpus> {
        let gpus = self.progress.gpus.as_ref()?;
        let (bound, uuids) = (gpus.bound(&layout.group_name()), gpus.uuids());
        Some(AllowedGpus { bound, uuids })
    }

    /// Turns the numbers in `CUDA_VISIBLE_DEVICES` into what the GPUs' runtime expects. Without a
    /// filter they may be the node's indexes.
    pub(super) fn name_devices(&self, environment: &mut Environment) {
        let access = &self.progress.gpu_access;
        let spec = self.assignment.spec.as_ref();
        let spec = spec.filter(|_| has_whole_node(&self.assignment));
        access.name_devices(environment, |name| {
            spec.is_some_and(|it| it.environment_variables.iter().any(|it| it.name == name))
        });
        if self.progress.gpus.is_none() && access.order.is_none() {
            self.host.driver.name_devices(environment);
        }
    }
}
