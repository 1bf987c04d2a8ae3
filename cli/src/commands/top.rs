//! `trainyard node top` and `trainyard job top`: the current resource usage of nodes and jobs.

use std::collections::BTreeMap;

use clap::Args;
use trainyard_proto::v1::{
    AttemptMetrics, ExecutionState, GpuMetrics, Job, ListNodeMetricsRequest, NodeMetrics,
};
use trainyard_shared::job::accessors::has_ended;

use crate::args::job_name::{find, single};
use crate::args::{ExperimentArg, Format};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::table::Table;
use crate::output::text::{bytes, ids, last_segment, length};

/// A GPU that a job holds and leaves idle for longer is pointed out.
const IDLE_SECONDS: u64 = 600;

#[derive(Debug, Args)]
pub(crate) struct JobTopArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Show one job, with its usage on each node [default: all running jobs]
    #[arg(short, long, short_alias = 'j', alias = "job", value_name = "JOB")]
    name: Option<String>,
    /// Show the job's usage over time, also after it has finished
    #[arg(long)]
    history: bool,
}

/// Shows the usage of the nodes that match a filter and whose resource names are wanted.
pub(crate) async fn nodes(
    context: &Context,
    filter: String,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(), Error> {
    let request = ListNodeMetricsRequest {
        filter,
        ..ListNodeMetricsRequest::default()
    };
    let mut nodes = context.api()?.list_node_metrics(request).await?.nodes;
    nodes.retain(|it| is_wanted(&it.node));
    context.output().list(&nodes, node_table)
}

/// Shows what jobs use.
pub(crate) async fn jobs(context: &Context, args: &JobTopArgs) -> Result<(), Error> {
    let job = match &args.name {
        Some(name) => {
            let name = find(context, &args.experiment, name).await?;
            single(&context.api()?, name).await?.to_string()
        }
        None => String::new(),
    };
    if args.history {
        return history(context, job).await;
    }
    let is_one = !job.is_empty();
    let request = ListNodeMetricsRequest {
        job: job.clone(),
        ..ListNodeMetricsRequest::default()
    };
    let api = context.api()?;
    let nodes = api.list_node_metrics(request).await?.nodes;
    if matches!(context.output().format(), Format::Table)
        && nodes.iter().all(|node| node.attempts.is_empty())
    {
        let has_error = nodes.iter().any(|node| !node.error.is_empty());
        let mut holds_nodes = false;
        let reason = if is_one {
            let job = api.get_job(&job).await?;
            holds_nodes = !has_ended(&job) && job.execution_state() != ExecutionState::Queued;
            why_no_usage(&job, has_error)
        } else {
            Some("no node reports a running job; `trainyard job list` shows queued and finished jobs".to_owned())
        };
        if let Some(reason) = reason {
            note(&reason);
        }
        if !holds_nodes {
            return Ok(());
        }
    }
    context.output().list(&nodes, |nodes| {
        if is_one {
            part_table(nodes)
        } else {
            job_table(nodes)
        }
    })
}

/// Why no node reports anything about a job. `None` if the errors of its nodes say it.
fn why_no_usage(job: &Job, has_node_error: bool) -> Option<String> {
    let reason = if has_ended(job) {
        "has finished, so it uses no resources now; `trainyard job show` shows what it used, and --history its usage over time"
    } else if job.execution_state() == ExecutionState::Queued {
        "is queued, so it uses no resources now; `trainyard job explain` says what it is waiting for"
    } else if has_node_error {
        return None;
    } else {
        "has not been sampled yet; try again in a few seconds"
    };
    Some(format!("{} {reason}", job.name))
}

/// Shows the curves of a job's attempts.
async fn history(context: &Context, name: String) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::usage("--history shows one job: pass -n JOB"));
    }
    let usage = context.api()?.get_job_usage(&name).await?;
    context.output().one(&usage, |usage| {
        super::goodput::table(usage).unwrap_or_else(|| {
            note("nothing was measured: the job has not run for more than a few seconds");
            String::new()
        })
    })
}

/// A job's usage on one node, or summed over all its nodes.
#[derive(Default)]
struct JobUsage<'a> {
    nodes: usize,
    cpus: f64,
    memory: u64,
    peak: u64,
    gpus: Vec<(&'a str, &'a GpuMetrics)>,
}

impl<'a> JobUsage<'a> {
    fn add(&mut self, node: &'a NodeMetrics, attempt: &AttemptMetrics) {
        self.nodes += 1;
        self.cpus += attempt.cpus;
        self.memory += attempt.memory_bytes;
        self.peak = self.peak.max(attempt.peak_memory_bytes);
        let held = node.gpus.iter().filter(|gpu| gpu.job == attempt.job);
        self.gpus.extend(held.map(|gpu| (node.node.as_str(), gpu)));
    }

    /// Cells from `CPUS` on.
    fn cells(&self) -> [String; 6] {
        let gpus: Vec<&GpuMetrics> = self.gpus.iter().map(|(_, gpu)| *gpu).collect();
        [
            format!("{:.1}", self.cpus),
            bytes(self.memory),
            bytes(self.peak),
            busy(&gpus),
            gpu_memory(&gpus),
            idle(&self.gpus),
        ]
    }
}

/// Columns of [`JobUsage::cells`].
const COLUMNS: [&str; 6] = [
    ">CPUS",
    ">MEMORY",
    ">PEAK",
    ">GPUS",
    ">GPU MEMORY",
    "IDLE GPUS",
];

/// `2: 87 %`: how many there are, and how busy they are on average.
fn busy(gpus: &[&GpuMetrics]) -> String {
    let count = u32::try_from(gpus.len()).unwrap_or(u32::MAX);
    let sum: u32 = gpus.iter().map(|gpu| gpu.busy_percent).sum();
    match sum.checked_div(count) {
        Some(average) => format!("{count}: {average} %"),
        None => String::new(),
    }
}

fn gpu_memory(gpus: &[&GpuMetrics]) -> String {
    match gpus {
        [] => String::new(),
        gpus => bytes(gpus.iter().map(|gpu| gpu.memory_bytes).sum()),
    }
}

/// Lists the allocated GPUs that have been idle for a long time.
fn idle(gpus: &[(&str, &GpuMetrics)]) -> String {
    let idle = gpus
        .iter()
        .filter(|(_, gpu)| !gpu.job.is_empty() && gpu.idle_seconds >= IDLE_SECONDS);
    let texts = idle.map(|(node, gpu)| {
        let (node, index) = (last_segment(node), gpu.index);
        format!("{index} on {node} for {}", length(gpu.idle_seconds))
    });
    texts.collect::<Vec<_>>().join(", ")
}

fn part_of(used: String, total: String) -> String {
    format!("{used} of {total}")
}

fn node_table(nodes: &[NodeMetrics]) -> String {
    let columns = [
        "NAME",
        ">CPUS",
        ">MEMORY",
        ">GPUS",
        ">GPU MEMORY",
        ">JOBS",
        "IDLE GPUS",
        "REASON",
    ];
    let mut table = Table::new(&columns);
    for node in nodes {
        let known = |text: String| {
            if node.error.is_empty() {
                text
            } else {
                String::new()
            }
        };
        let gpus: Vec<&GpuMetrics> = node.gpus.iter().collect();
        let named: Vec<(&str, &GpuMetrics)> =
            gpus.iter().map(|gpu| (node.node.as_str(), *gpu)).collect();
        let cpus = part_of(format!("{:.1}", node.cpus), node.total_cpus.to_string());
        let memory = part_of(bytes(node.memory_bytes), bytes(node.total_memory_bytes));
        table.row([
            last_segment(&node.node).to_owned(),
            known(cpus),
            known(memory),
            busy(&gpus),
            gpu_memory(&gpus),
            known(node.attempts.len().to_string()),
            idle(&named),
            node.error.clone(),
        ]);
    }
    table.render()
}

/// One job, by node.
fn part_table(nodes: &[NodeMetrics]) -> String {
    let mut columns = vec!["NODE"];
    columns.extend(COLUMNS);
    columns.push("REASON");
    let mut table = Table::new(&columns);
    for node in nodes {
        let mut sum = JobUsage::default();
        for attempt in &node.attempts {
            sum.add(node, attempt);
        }
        let mut row = vec![last_segment(&node.node).to_owned()];
        match sum.nodes {
            0 => row.extend(COLUMNS.map(|_| String::new())),
            _ => row.extend(sum.cells()),
        }
        row.push(node.error.clone());
        table.row(row);
    }
    table.render()
}

/// All jobs.
fn job_table(nodes: &[NodeMetrics]) -> String {
    let mut sums: BTreeMap<&str, JobUsage<'_>> = BTreeMap::new();
    for node in nodes {
        for attempt in &node.attempts {
            sums.entry(&attempt.job).or_default().add(node, attempt);
        }
    }
    let mut columns = vec!["JOB", ">NODES"];
    columns.extend(COLUMNS);
    let mut table = Table::new(&columns);
    for (job, sum) in sums {
        let mut row = vec![ids(job), sum.nodes.to_string()];
        row.extend(sum.cells());
        table.row(row);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: &str = "workspaces/w/experiments/e/jobs/j";

    fn node(name: &str) -> NodeMetrics {
        let gpu = |index, busy_percent, idle_seconds| GpuMetrics {
            index,
            busy_percent,
            idle_seconds,
            memory_bytes: 10 << 30,
            job: JOB.into(),
            ..GpuMetrics::default()
        };
        NodeMetrics {
            node: format!("nodes/{name}"),
            cpus: 3.25,
            total_cpus: 64,
            memory_bytes: 8 << 30,
            total_memory_bytes: 512 << 30,
            gpus: vec![gpu(0, 90, 0), gpu(1, 0, 1_500)],
            attempts: vec![AttemptMetrics {
                usage: None,
                job: JOB.into(),
                attempt: 1,
                cpus: 2.0,
                memory_bytes: 4 << 30,
                peak_memory_bytes: 6 << 30,
                ..AttemptMetrics::default()
            }],
            ..NodeMetrics::default()
        }
    }

    #[test]
    fn a_job_is_summed_over_its_nodes_and_its_idle_gpus_are_named() {
        let nodes = [node("a"), node("b")];
        assert_eq!(
            job_table(&nodes),
            "JOB    NODES  CPUS  MEMORY    PEAK     GPUS  GPU MEMORY  IDLE GPUS\n\
             w/e/j      2   4.0  8.6 GB  6.4 GB  4: 45 %       43 GB  1 on a for 25m, 1 on b for 25m\n"
        );
        let parts = part_table(&nodes);
        assert!(
            parts.contains("\na      2.0  4.3 GB  6.4 GB  2: 45 %"),
            "{parts}"
        );
    }

    #[test]
    fn a_job_without_usage_gets_a_reason_instead_of_an_empty_table() {
        let reason = |state: ExecutionState, has_node_error| {
            let job = Job {
                execution_state: state.into(),
                ..Job::default()
            };
            why_no_usage(&job, has_node_error).unwrap_or_default()
        };
        assert!(reason(ExecutionState::Queued, true).contains("is queued"));
        assert!(reason(ExecutionState::Failed, true).contains("has finished"));
        assert!(reason(ExecutionState::Running, false).contains("not been sampled"));
        assert_eq!(reason(ExecutionState::Running, true), "");
    }

    #[test]
    fn a_node_that_does_not_answer_says_why() {
        let silent = NodeMetrics {
            node: "nodes/c".into(),
            error: "no answer within 5 seconds".into(),
            ..NodeMetrics::default()
        };
        let text = node_table(&[node("a"), silent.clone()]);
        assert!(text.contains("3.2 of 64  8.6 GB of 550 GB"), "{text}");
        let last = text.lines().last().unwrap();
        assert!(last.ends_with("no answer within 5 seconds"), "{text}");
        assert!(part_table(&[silent]).contains("no answer"));
    }
}
