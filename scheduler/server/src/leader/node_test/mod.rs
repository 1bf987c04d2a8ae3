//! The acceptance test of nodes, which the leader runs for `trainyard node test` and for automatic
//! tests.
//!
//! | file | job |
//! |---|---|
//! | `specs`, `scripts/` | the jobs that run on the nodes |
//! | `jobs` | runs one of them |
//! | `findings` | reads their output, and judges single nodes |
//! | `full` | plans and judges the additional jobs of `--full` |
//! | `pairing`, `network` | chooses pairs of nodes, and finds the slow node |
//!
//! A test exists only in the leader's memory. It stops when it is dropped, and
//! `leader::loops::node_tests` deletes the jobs that it leaves, also those of an earlier leader.

mod findings;
mod full;
mod jobs;
mod network;
mod pairing;
mod specs;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Status;
use trainyard_proto::v1::NodeCheckOutcome::{Failed, Passed, Skipped, Warning};
use trainyard_proto::v1::{
    NodeCheck, NodeTestReport, NodeTestResult, NodeTestStatus, TestNodesRequest, TestedNode,
};
use trainyard_runtime::daemon::spawn::boxed;
use trainyard_shared::job::image::NEEDS_NEWER_DRIVER;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::plural;
use trainyard_store::v1::{RecordNodeTest, command::Kind};

use crate::context::Context;
use crate::rpc::status;
use findings::{check, has};
use jobs::{Jobs, Ran};

/// How long a test waits for a busy node by default.
const WAIT: Duration = Duration::from_secs(60);

/// One test. Clones share its jobs.
#[derive(Debug, Clone)]
pub struct Test {
    jobs: Arc<Jobs>,
    request: Arc<TestNodesRequest>,
    /// Whether the caller gave a minimum bandwidth. The site's default requires no measurement.
    needs_bandwidth: bool,
}

impl Test {
    /// A test of the nodes of a valid request, with the site's settings as defaults. An automatic
    /// test does not wait for nodes, and its jobs stop for users' jobs.
    pub fn new(context: Arc<Context>, request: TestNodesRequest, automatic: bool) -> Self {
        let wait = request.wait.and_then(|it| Duration::try_from(it).ok());
        let wait = if automatic {
            Duration::ZERO
        } else {
            wait.unwrap_or(WAIT)
        };
        Self {
            needs_bandwidth: request.min_bandwidth_gbps > 0.0,
            request: Arc::new(context.config.node_test.fill(request)),
            jobs: Arc::new(Jobs::new(context, automatic, wait)),
        }
    }

    /// The start of the resource names of its jobs.
    pub fn job_prefix(&self) -> &str {
        &self.jobs.prefix
    }

    /// Runs the test, and passes a line to `progress` at each step.
    pub async fn run(&self, progress: &(dyn Fn(String) + Sync)) -> Result<NodeTestReport, Status> {
        let context = &self.jobs.context;
        let mut report = NodeTestReport {
            start_time: Some(context.clock.now()),
            scheduler_version: env!("TRAINYARD_VERSION").to_owned(),
            full: self.request.full,
            ..NodeTestReport::default()
        };
        let total = self.request.nodes.len();
        progress(format!("checking {}", plural::count(total as u64, "node")));
        let nodes = self.request.nodes.iter().cloned();
        let mut running: JoinSet<_> = nodes
            .map(|name| boxed(self.clone().check_node(name)))
            .collect();
        while let Some(node) = running.join_next().await {
            let node = node.map_err(|error| status::internal(error.to_string()))??;
            findings::failures(&node, 0).for_each(progress);
            progress(format!(
                "finished {} ({} of {total})",
                last_segment(&node.name),
                report.nodes.len() + 1
            ));
            report.nodes.push(node);
        }
        report.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let cluster_of = |name: &str| {
            context
                .state()
                .node(name)
                .map(|it| it.cluster)
                .unwrap_or_default()
        };
        findings::compare(&mut report.nodes, cluster_of);
        for mut group in network::groups(
            &mut report.nodes,
            cluster_of,
            self.request.min_bandwidth_gbps,
        ) {
            self.measure(&mut group, &mut report.nodes, progress)
                .await?;
            group.conclude(&mut report, self.jobs.automatic);
        }
        if self.request.full {
            report.nodes = self
                .check_all_fully(std::mem::take(&mut report.nodes), progress)
                .await?;
        } else {
            for node in &mut report.nodes {
                node.set_result(findings::result(node));
            }
        }
        if self.needs_bandwidth {
            report
                .nodes
                .iter_mut()
                .for_each(network::require_measurement);
        }
        // The report may be published, and these name accounts and weaknesses of the host.
        for inventory in report
            .nodes
            .iter_mut()
            .filter_map(|it| it.inventory.as_mut())
        {
            inventory.isolation_gaps.clear();
        }
        let worst = report.nodes.iter().map(TestedNode::result).max();
        report.set_result(worst.unwrap_or(NodeTestResult::Incomplete));
        report.end_time = Some(context.clock.now());
        Ok(report)
    }

    /// The checks that need only one node. They are repeated if a GPU was drained meanwhile,
    /// because its faults no longer count.
    async fn check_node(self, name: String) -> Result<TestedNode, Status> {
        loop {
            let drained = self.drained_gpus(&name);
            let tested = self.check_node_once(name.clone()).await?;
            if self.drained_gpus(&name) <= drained {
                return Ok(tested);
            }
        }
    }

    fn drained_gpus(&self, name: &str) -> usize {
        let node = self.jobs.context.state().node(name);
        node.map_or(0, |node| node.gpu_drains.len())
    }

    async fn check_node_once(&self, name: String) -> Result<TestedNode, Status> {
        let (jobs, nodes) = (&self.jobs, std::slice::from_ref(&name));
        let idle = jobs.wait_for(nodes, jobs.deadline()).await;
        let (node, setup) = {
            let state = jobs.context.state();
            (
                state.node(&name).unwrap_or_default(),
                state.desired(&name).setup,
            )
        };
        let mut tested = TestedNode {
            name: name.clone(),
            ..findings::describe(&node)
        };
        findings::add_settings(&mut tested, &self.request);
        let inventory = node.inventory.unwrap_or_default();
        let is_mounted = node.setup.is_some_and(|it| it.errors.is_empty());
        let volumes = setup
            .into_iter()
            .filter(|_| is_mounted)
            .flat_map(|it| it.volumes);
        let volumes: Vec<String> = volumes.map(|it| it.relative_mount_path).collect();
        let ran = match idle {
            Ok(()) => {
                jobs.run(
                    "host",
                    nodes,
                    specs::host(&self.request, &inventory, &volumes),
                )
                .await?
            }
            Err(why) => Ran::Not(why),
        };
        let (outputs, error) = match ran {
            Ran::Finished { outputs, error, .. } => (outputs, error),
            Ran::Not(why) => {
                if jobs.is_unreachable(&name) {
                    // Its last report may be old.
                    tested.checks.retain(|it| it.outcome() != Passed);
                }
                tested
                    .checks
                    .push(check("job", "", Skipped, &format!("not tested: {why}")));
                return Ok(tested);
            }
        };
        tested.checks.push(match &error {
            Some(error) => check("job", "", Failed, error),
            None => check("job", "", Passed, "a job starts and finishes"),
        });
        findings::add_host(&mut tested, outputs.into_iter().next().unwrap_or_default());
        let (outcome, why) = if self.request.image.is_empty() {
            (Skipped, full::without_image(&tested))
        } else if error.is_some() {
            (
                Skipped,
                "a job without a container must work first".to_owned(),
            )
        } else {
            match jobs
                .run(
                    "container",
                    nodes,
                    specs::container(&self.request, &inventory),
                )
                .await?
            {
                Ran::Not(why) => (Skipped, why),
                Ran::Finished {
                    error: Some(error), ..
                } if error.contains(NEEDS_NEWER_DRIVER) => (Warning, error),
                Ran::Finished {
                    error: Some(error), ..
                } => (Failed, error),
                Ran::Finished { outputs, gpus, .. } => {
                    findings::add_container(
                        &mut tested,
                        outputs.into_iter().next().unwrap_or_default(),
                        gpus.first().copied(),
                    );
                    return Ok(tested);
                }
            }
        };
        tested.checks.push(check("container", "", outcome, &why));
        Ok(tested)
    }

    async fn check_all_fully(
        &self,
        nodes: Vec<TestedNode>,
        progress: &(dyn Fn(String) + Sync),
    ) -> Result<Vec<TestedNode>, Status> {
        let (sender, mut lines) = mpsc::unbounded_channel();
        let mut running = JoinSet::new();
        for node in nodes {
            running.spawn(boxed(self.clone().check_fully(node, sender.clone())));
        }
        drop(sender);
        while let Some(line) = lines.recv().await {
            progress(line);
        }
        let mut nodes = Vec::new();
        while let Some(node) = running.join_next().await {
            nodes.push(node.map_err(|error| status::internal(error.to_string()))??);
        }
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(nodes)
    }

    /// Runs the additional jobs of a full test, and sets the node's result.
    async fn check_fully(
        self,
        mut node: TestedNode,
        progress: mpsc::UnboundedSender<String>,
    ) -> Result<TestedNode, Status> {
        let names = [node.name.clone()];
        // Once a user's job has taken the node, the remaining checks do not each wait for it.
        let mut unavailable = None;
        for (job, impossible) in full::plan(&node) {
            let ran = if let Some(why) = full::blocker(&node, job)
                .or(impossible)
                .or(unavailable.clone())
            {
                Ran::Not(why)
            } else {
                let _ = progress.send(format!(
                    "checking {} {} on {}",
                    job.check,
                    job.subject(),
                    last_segment(&node.name)
                ));
                let ran = self
                    .jobs
                    .run(job.check, &names, specs::full(&self.request, job))
                    .await?;
                if let Ran::Not(why) = &ran {
                    unavailable = Some(why.clone());
                }
                ran
            };
            let known = node.checks.len();
            full::add(&mut node, job, ran);
            for line in findings::failures(&node, known) {
                let _ = progress.send(line);
            }
        }
        full::conclude(&mut node);
        Ok(node)
    }

    async fn measure(
        &self,
        group: &mut network::Group,
        nodes: &mut [TestedNode],
        progress: &(dyn Fn(String) + Sync),
    ) -> Result<(), Status> {
        loop {
            let mut running = JoinSet::new();
            for pair in group.pairing.next_round() {
                let names =
                    [pair.0, pair.1].map(|member| nodes[group.members[member]].name.clone());
                progress(format!(
                    "measuring {} with {}",
                    last_segment(&names[0]),
                    last_segment(&names[1])
                ));
                let (jobs, spec) = (
                    Arc::clone(&self.jobs),
                    specs::pair(&self.request, group.tool),
                );
                running.spawn(boxed(async move {
                    (pair, jobs.run("pair", &names, spec).await)
                }));
            }
            if running.is_empty() {
                return Ok(());
            }
            while let Some(joined) = running.join_next().await {
                let (pair, ran) = joined.map_err(|error| status::internal(error.to_string()))?;
                if let Ran::Finished { outputs, error, .. } = ran? {
                    group.record(nodes, pair, &outputs, error);
                }
            }
        }
    }

    /// Stores the result of a node, unless no job ran on it.
    pub async fn record(&self, node: &TestedNode) {
        if has(node, "job", Skipped) {
            return;
        }
        let with = |outcome| node.checks.iter().filter(move |it| it.outcome() == outcome);
        let names =
            |outcome| -> BTreeSet<String> { with(outcome).map(|it| it.name.clone()).collect() };
        let reason = |it: &NodeCheck| {
            format!(
                "{}: {}",
                format!("{} {}", it.name, it.subject).trim_end(),
                it.message
            )
        };
        let failed = names(Failed);
        let command = RecordNodeTest {
            node: node.name.clone(),
            passed_checks: names(Passed).difference(&failed).cloned().collect(),
            status: Some(NodeTestStatus {
                result: node.result,
                time: None,
                reason: with(Failed)
                    .chain(with(Warning))
                    .next()
                    .map(reason)
                    .unwrap_or_default(),
                failed_checks: failed.into_iter().collect(),
                unresolved_checks: Vec::new(),
            }),
            automatic: self.jobs.automatic,
        };
        if let Err(error) = self
            .jobs
            .context
            .propose(Kind::RecordNodeTest(command))
            .await
        {
            tracing::warn!(
                node = node.name,
                error = error.message(),
                "the result of a node test was not recorded"
            );
        }
    }
}
