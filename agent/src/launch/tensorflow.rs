//! TensorFlow: a master, further workers and parameter servers. Every process knows the addresses
//! of all others.
//!
//! Worker 0 is the master and runs on the first node. Workers are assigned to nodes round-robin.
//! Server *i* shares node *i* with them, unless the job requests dedicated nodes, in which case the
//! last nodes run only servers. Each process gets a port that was free on its node.
//!
//! An evaluator is not part of the cluster: it watches for checkpoints, and no process connects to
//! it.
//!
//! Servers never exit on their own, nor do the workers of the current `ParameterServerStrategy`. A
//! job is therefore finished when its master and workers have exited. In a job with servers,
//! workers that are still running some time after the master count as finished. TensorFlow 2 reads
//! `TF_CONFIG` (`chief`, `worker`, `ps`, `evaluator`); `AZ_BATCHAI_PS_HOSTS` and
//! `AZ_BATCHAI_WORKER_HOSTS` are as in Batch AI.

use std::collections::BTreeMap;

use serde_json::json;
use trainyard_proto::v1::{Assignment, TensorFlowSettings};

use super::context::Context;
use super::distribution::share_of;
use super::error::LaunchError;
use super::shell;
use super::task_plan::{LaunchPlan, Purpose};
use crate::layout::environment::visible_devices;
use crate::os::network::host_port;

const KEY: &str = "tensorFlowSettings";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Server,
    Worker,
    Evaluator,
}

/// One process of the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Process {
    part: Part,
    /// Within its part.
    index: usize,
    node: usize,
    /// Which of the node's ports it gets.
    port: u16,
}

/// All processes, servers first, the evaluator last.
fn processes(settings: &TensorFlowSettings, nodes: usize) -> Vec<Process> {
    let asked = settings.parameter_server_count.map(|count| count as usize);
    let workers = settings.worker_count as usize;
    let distributed = nodes > 1 || workers > 1;
    let servers = asked.unwrap_or(usize::from(distributed)).min(nodes);
    let apart = settings.separate_parameter_servers && servers < nodes;
    let worker_nodes = if apart { nodes - servers } else { nodes };
    let workers = if workers == 0 { worker_nodes } else { workers };
    let mut ports = BTreeMap::new();
    let mut place = |part, index, node| {
        let next: &mut u16 = ports.entry(node).or_default();
        *next += 1;
        Process {
            part,
            index,
            node,
            port: *next - 1,
        }
    };
    let first_server = if apart { worker_nodes } else { 0 };
    let mut all: Vec<Process> = (0..servers)
        .map(|index| place(Part::Server, index, first_server + index))
        .collect();
    all.extend((0..workers).map(|index| place(Part::Worker, index, index % worker_nodes.max(1))));
    if settings.evaluator {
        all.push(place(Part::Evaluator, 0, nodes.saturating_sub(1)));
    }
    all
}

/// How many ports a node needs.
pub(super) fn ports(settings: &TensorFlowSettings, assignment: &Assignment, node: usize) -> u16 {
    let all = processes(settings, assignment.nodes.len());
    if all.len() < 2 {
        return 0;
    }
    let here = all.iter().filter(|process| process.node == node).count();
    u16::try_from(here).unwrap_or(u16::MAX)
}

pub(super) fn plan(
    context: &Context<'_>,
    settings: &TensorFlowSettings,
) -> Result<LaunchPlan, LaunchError> {
    let all = processes(settings, context.assignment.nodes.len());
    let listens = all.len() > 1;
    let hosts = |part: Part| -> Result<Vec<String>, LaunchError> {
        let of_part = all.iter().filter(|process| listens && process.part == part);
        of_part
            .map(|process| {
                let (host, first) = context.port_of(process.node)?;
                Ok(host_port(&host, first.saturating_add(process.port)))
            })
            .collect()
    };
    let (servers, workers) = (hosts(Part::Server)?, hosts(Part::Worker)?);
    let here: Vec<&Process> = all
        .iter()
        .filter(|process| process.node == context.layout.node_index)
        .collect();
    let sharing = here.iter().filter(|p| p.part == Part::Worker).count();
    let mut plan = LaunchPlan::default();
    let mut local = 0;
    for process in here {
        let master = process.part == Part::Worker && process.index == 0;
        let (file, kind, arguments, purpose) = match process.part {
            Part::Server => (
                "ps",
                "ps",
                &settings.parameter_server_command_line_args,
                Purpose::Service,
            ),
            Part::Worker if master => (
                "wk",
                "master",
                &settings.master_command_line_args,
                Purpose::Work,
            ),
            Part::Worker if servers.is_empty() => (
                "wk",
                "worker",
                &settings.worker_command_line_args,
                Purpose::Work,
            ),
            Part::Worker => (
                "wk",
                "worker",
                &settings.worker_command_line_args,
                Purpose::Follower,
            ),
            Part::Evaluator => (
                "ev",
                "evaluator",
                &settings.worker_command_line_args,
                Purpose::Service,
            ),
        };
        let mut extra = vec![
            ("AZ_BATCHAI_TASK_INDEX", process.index.to_string()),
            ("AZ_BATCHAI_TASK_TYPE", kind.to_owned()),
            ("AZ_BATCHAI_PS_HOSTS", servers.join(",")),
            ("AZ_BATCHAI_WORKER_HOSTS", workers.join(",")),
        ];
        if listens {
            extra.push(("TF_CONFIG", tf_config(process, &servers, &workers)));
        }
        if !context.gpus().is_empty() {
            let devices = match process.part {
                // They would take all memory of every GPU that they see.
                Part::Server | Part::Evaluator => "-1".to_owned(),
                Part::Worker => visible_devices(share_of(context.gpus(), local, sharing)),
            };
            extra.push(("CUDA_VISIBLE_DEVICES", devices));
        }
        local += usize::from(process.part == Part::Worker);
        let env = context.layout.task_environment(&extra);
        let python = context.python(
            KEY,
            &settings.python_script_file_path,
            &settings.python_interpreter_path,
            &env,
        )?;
        plan.preflight = python.preflight(&env, context.layout);
        let command = shell::command(&[&python.interpreter, &python.script], arguments);
        let name = format!("{file}-{}", process.index);
        let mut task = context.task(name.clone(), command, &format!("-{name}"), env);
        task.purpose = purpose;
        plan.tasks.push(task);
    }
    Ok(plan)
}

/// What TensorFlow's own cluster resolver reads: the master is the `chief`, and the other workers
/// count from 0 again.
fn tf_config(process: &Process, servers: &[String], workers: &[String]) -> String {
    let mut cluster = BTreeMap::new();
    if let Some((chief, others)) = workers.split_first() {
        cluster.insert("chief", vec![chief.clone()]);
        cluster.insert("worker", others.to_vec());
    }
    cluster.insert("ps", servers.to_vec());
    cluster.retain(|_, hosts| !hosts.is_empty());
    let (kind, index) = match (process.part, process.index) {
        (Part::Server, index) => ("ps", index),
        (Part::Worker, 0) => ("chief", 0),
        (Part::Worker, index) => ("worker", index - 1),
        (Part::Evaluator, index) => ("evaluator", index),
    };
    json!({"cluster": cluster, "task": {"index": index, "type": kind}}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(settings: TensorFlowSettings, nodes: usize) -> Vec<String> {
        processes(&settings, nodes)
            .iter()
            .map(|p| {
                let part = match p.part {
                    Part::Server => "ps",
                    Part::Worker => "wk",
                    Part::Evaluator => "ev",
                };
                format!("{part}-{} on {} port {}", p.index, p.node, p.port)
            })
            .collect()
    }

    #[test]
    fn processes_are_placed_as_in_batch_ai() {
        let default = TensorFlowSettings::default();
        assert_eq!(places(default.clone(), 1), ["wk-0 on 0 port 0"]);
        assert_eq!(
            places(default.clone(), 3),
            [
                "ps-0 on 0 port 0",
                "wk-0 on 0 port 1",
                "wk-1 on 1 port 0",
                "wk-2 on 2 port 0"
            ]
        );
        let without_servers = TensorFlowSettings {
            parameter_server_count: Some(0),
            worker_count: 4,
            ..default.clone()
        };
        assert_eq!(
            places(without_servers, 2),
            [
                "wk-0 on 0 port 0",
                "wk-1 on 1 port 0",
                "wk-2 on 0 port 1",
                "wk-3 on 1 port 1"
            ]
        );
        let apart = TensorFlowSettings {
            separate_parameter_servers: true,
            evaluator: true,
            ..default
        };
        assert_eq!(
            places(apart, 3),
            [
                "ps-0 on 2 port 0",
                "wk-0 on 0 port 0",
                "wk-1 on 1 port 0",
                "ev-0 on 2 port 1"
            ]
        );
    }
}
