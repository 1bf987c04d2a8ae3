//! The runner's part in the steps that clients start in a job: opens the attempt for them, plans
//! their tasks, and waits for their end.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trainyard_proto::v1::StepPart;

use super::Runner;
use crate::attempt::remote_run::{PlannedPart, PlannedTask};
use crate::attempt::steps::{Context, DIRECTORY, Order, Steps, plan_mpi, task_gpus, task_name};
use crate::launch::slurm::{StepTask, cpus_on_node};
use crate::layout::Layout;
use crate::os::removal::remove_tree;

/// Time for the last output of steps to reach their clients.
const LAST_OUTPUT: Duration = Duration::from_secs(5);

impl Runner {
    /// Lets clients start steps, and takes over those that were running when the agent restarted.
    pub(super) async fn open_steps(&mut self, layout: &Layout) {
        let (host, nodes) = (&self.host, 0..self.assignment.nodes.len());
        let context = Context {
            key: self.key.clone(),
            goal: self.goal.clone(),
            state_dir: layout.state_dir.clone(),
            scratch: layout.job_root.clone(),
            user: layout.user.credentials.clone(),
            monitor: self.tasks.monitor.clone(),
            remote: self.registry.remote.clone(),
            observed: host.observed.clone(),
            metrics: self.registry.metrics.clone(),
            containers: self.containers.clone(),
            runner: self.registry.remote.orders(&self.key),
            cpus: (nodes.map(|node| cpus_on_node(&self.assignment, &self.facts, node))).collect(),
            channels: Mutex::default(),
        };
        let steps = Box::pin(Steps::open(context, self.resumed)).await;
        self.registry.steps.insert(steps.clone());
        self.tasks.steps = Some(steps);
    }

    /// The tasks of a step on this node.
    pub(super) fn plan_step(&mut self, part: &StepPart) -> Result<PlannedPart, String> {
        let layout = self.layout_with_secrets();
        let (Some(start), Some(plan), Some(layout)) = (&part.start, &part.plan, layout) else {
            return Err("not started, because the job is stopping".to_owned());
        };
        let node = self.assignment.node_index;
        let ranks = (0..).zip(&plan.task_nodes).filter(|(_, it)| **it == node);
        let ranks: Vec<u32> = ranks.map(|(rank, _)| rank).collect();
        let of_step = |gpus: &[u32]| {
            let Some(chosen) = plan.gpus.get(&node) else {
                return start.gpu_binding.as_ref().map(|_| gpus.to_vec());
            };
            let positions = chosen.positions.iter();
            let gpus = positions.filter_map(|it| gpus.get(*it as usize));
            Some(gpus.copied().collect::<Vec<u32>>())
        };
        // With a device filter, tasks number the GPUs differently from the node.
        let step_gpus = of_step(&layout.gpus);
        let node_gpus = of_step(super::gpus::held(&self.assignment)).unwrap_or_default();
        let mut specs = Vec::new();
        for (local_rank, &rank) in ranks.iter().enumerate() {
            let gpus = (step_gpus.as_ref()).map(|gpus| task_gpus(start, gpus, local_rank));
            let task = StepTask {
                name: task_name(plan.number, rank),
                start,
                number: plan.number,
                task_nodes: &plan.task_nodes,
                rank,
                gpus: gpus.as_deref(),
                step_gpus: step_gpus.as_deref(),
                input: false,
            };
            let mut spec = self.step_spec(&layout, &task);
            spec.detaches = ranks.len() > 1;
            let variables = [
                ("TRAINYARD_STEP", plan.number as usize),
                ("TRAINYARD_STEP_TASKS", plan.task_nodes.len()),
                ("TRAINYARD_STEP_RANK", rank as usize),
                ("TRAINYARD_STEP_LOCAL_RANK", local_rank),
            ];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_string()));
            spec.env.extend(variables);
            let gpus = task_gpus(start, &node_gpus, local_rank);
            specs.push(PlannedTask { rank, spec, gpus });
        }
        let mpi_server = plan_mpi(&self.assignment, &layout, start, plan, &mut specs);
        Ok(PlannedPart {
            tasks: specs,
            mpi_server,
        })
    }

    /// Reopens an attempt that was found only to be stopped, so that the clients of its steps get
    /// their last output.
    pub(super) async fn reopen_steps(&mut self) {
        let is_alive = self.progress.launched && self.progress.boot_id == self.host.boot_id;
        if !self.resumed || !is_alive || self.tasks.steps.is_some() {
            return;
        }
        if self.layout.is_none() {
            self.use_first_layout();
        }
        if let Some(layout) = self.layout.clone() {
            self.open_to_nodes(&layout).await;
        }
    }

    /// Waits until the tasks of steps have exited and their clients know it. `stopped` is when the
    /// tasks were told to stop.
    pub(super) async fn finish_steps(&mut self, stopped: Instant) {
        let Some(steps) = self.tasks.steps.take() else {
            return;
        };
        let mut goal = self.goal.clone();
        let mut fenced = std::pin::pin!(async {
            if goal.wait_for(|goal| goal.fence).await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        // The first node also waits for the tasks of other nodes, which have the same grace period.
        let grace = if self.is_slurm_job_finished() {
            Duration::ZERO
        } else {
            Duration::from_millis(self.assignment.stop_grace_ms)
        };
        let delivered = async {
            steps.until_over().await;
            let deadline = (stopped + grace).max(Instant::now()) + LAST_OUTPUT;
            let delivery = tokio::time::timeout_at(deadline, steps.until_delivered());
            delivery.await.is_ok()
        };
        tokio::select! {
            biased;
            is_delivered = delivered => if !is_delivered {
                self.log.line("the last output of a step was not delivered, because its srun did not read it in time");
            },
            () = &mut fenced => steps.end(Order::Kill),
        }
        steps.until_over().await;
        self.registry.steps.remove(&self.key);
        self.progress.status.set_steps(&steps.finish());
        self.had_steps = steps.had_tasks() || self.resumed;
    }

    /// Removes the records of steps, and the job's cgroups, which the records of removed tasks no
    /// longer name.
    pub(super) fn remove_steps(&self) {
        let state_dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        let _ = remove_tree(&state_dir.join(DIRECTORY));
        let Some(layout) = self.layout.as_ref().filter(|_| self.had_steps) else {
            return;
        };
        for bound in self.bounds(layout) {
            let _ = std::fs::remove_dir(bound.group);
        }
    }
}
