//! Checks the GPUs and the InfiniBand ports that an attempt depends on.

use super::Runner;
use super::gpus::held;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::Problem;
use crate::isolation::container::{Container, has_program};
use crate::node::health::infiniband;
use crate::os::network::has_fabric;

/// The library by which NCCL uses InfiniBand, and where distributions install it.
const VERBS: &str = "libibverbs.so.1";
const LIBRARY_PATH: &str = "/usr/lib/x86_64-linux-gnu:/usr/lib/aarch64-linux-gnu:/usr/lib64:/usr/lib:/usr/local/lib:/lib64:/lib";

impl Runner {
    /// Fails the attempt if one of its GPUs has failed: programs often hang on such a GPU instead
    /// of exiting.
    pub(super) fn check_running_gpus(&self) -> Step<()> {
        match self.host.driver.failure(held(&self.assignment)) {
            Some(fault) => Err(Problem::gpu_stops_job(&self.assignment, &fault).into()),
            None => Ok(()),
        }
    }

    /// What the driver knows of a fault that explains the failure of the attempt.
    pub(super) fn driver_fault(&self) -> Option<String> {
        let fault = self.host.driver.explanation(held(&self.assignment));
        fault.filter(|_| self.has_failures())
    }

    /// `None`: the cluster leaves it to the node.
    fn wants_infiniband(&self) -> Option<bool> {
        self.assignment.interconnect.as_ref()?.infiniband
    }

    /// Sends a gang elsewhere if its cluster demands InfiniBand and all ports of this node are
    /// down.
    pub(super) async fn check_infiniband(&mut self) -> Step<()> {
        let is_needed = self.wants_infiniband() == Some(true) && self.assignment.nodes.len() > 1;
        if !is_needed
            || self.progress.launched
            || !interruptible(&mut self.goal, infiniband::is_cut_off(&self.host)).await?
        {
            return Ok(());
        }
        let error = "the cluster demands it, but no port is active; check them with `ibstat`, or run `trainyard node accept` if the node uses only its Ethernet ports (RoCE)";
        Err(Problem::node(&self.assignment, "InfiniBand", &error).into())
    }

    /// Warns in the execution log if NCCL cannot use the node's InfiniBand from this container.
    pub(super) fn check_verbs(&mut self, container: &Container) {
        if !has_fabric() || self.wants_infiniband() == Some(false) {
            return;
        }
        let environment = container.environment().unwrap_or_default();
        let own = environment
            .get("LD_LIBRARY_PATH")
            .map_or("", String::as_str);
        if has_program(&container.root(), &format!("{LIBRARY_PATH}:{own}"), VERBS) {
            return;
        }
        let effect = match self.wants_infiniband() {
            Some(true) if self.assignment.nodes.len() > 1 => "fail",
            _ => "use TCP instead",
        };
        self.log.line(&format!(
            "warning: this node has InfiniBand, but the image has no {VERBS}, so NCCL will {effect}; install rdma-core in the image (libibverbs1 and ibverbs-providers on Ubuntu)"
        ));
    }
}
