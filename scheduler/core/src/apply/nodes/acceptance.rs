//! Starts the jobs of node tests, and records their results.
//!
//! A test job is never queued, and no node is blamed for its failure. A failed automatic test sets
//! the condition `NodeTestFails`, which counts as a custom check: such conditions take at most half
//! of a cluster's nodes out of service.
//!
//! Condition `NodeTestFails` (error): The node failed an [automatic
//! test](docs/admin/node-test.md#automatic-tests), or is waiting for one after a quarantine. Fix:
//! Fix the cause. The node returns when it passes a test, or immediately with `trainyard node
//! retry`.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    ExecutionState, Experiment, Job, JobSpec, NodeCondition, NodeConditionSeverity, NodeTestResult,
    NodeTestStatus, ProvisioningState, ResourceId, SchedulingPriority, Workspace,
};
use trainyard_shared::job::gpu_sharing::WantedGpus;
use trainyard_shared::job::toolkit::Toolkit;
use trainyard_shared::names::{JobName, last_segment};
use trainyard_shared::text::shorten::cut;
use trainyard_store::v1::{RecordNodeTest, Start, StartNodeTest};

use crate::apply::context::{Applied, Context, alive, incomplete, parse, required};
use crate::model::capacity::{self, Part};
use crate::model::job::NODE_TEST_CLUSTER;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::node_tests::{
    EXPERIMENT, NODE_TEST_FAILS, WORKSPACE, WORKSPACE_UID, is_held, is_newly_quarantined,
};
use crate::state::State;
use crate::state::jobs::variables::Variables;

/// Most bytes of a reason.
const REASON_MAX: usize = 600;

impl State {
    pub(in crate::apply) fn start_node_test(
        &mut self,
        context: &mut Context,
        command: &StartNodeTest,
    ) -> Applied {
        let name = parse::<JobName>(&format!("{EXPERIMENT}/jobs/{}", command.id))?.to_string();
        let spec = required(&command.spec, "spec")?;
        let toolkit = Toolkit::of(spec).map_err(|_| incomplete("toolkit"))?;
        self.check_test_workspace()?;
        if self.jobs.lean(&name).is_some() {
            return Err(Refusal::already_exists(&name));
        }
        let start = self.test_allocation(context, &name, command, spec)?;
        let job = Job {
            job_output_directory_path_segment: format!("{name}/{}", command.uid),
            name,
            uid: command.uid.clone(),
            spec: Some(JobSpec {
                cluster: Some(ResourceId {
                    id: NODE_TEST_CLUSTER.to_owned(),
                }),
                node_count: capacity::count(start.nodes.len()),
                ..spec.clone()
            }),
            creation_time: Some(context.now),
            provisioning_state: ProvisioningState::Succeeded.into(),
            execution_state: ExecutionState::Queued.into(),
            tool_type: toolkit.tool_type().to_owned(),
            sequence: context.index,
            number: self.take_numbers(1),
            ..Job::default()
        };
        self.open_test_workspace(context);
        self.insert_job(context, job.into(), Variables::default());
        self.start_attempt(context, &start);
        Ok(Reply::None)
    }

    fn test_allocation(
        &self,
        context: &Context,
        job: &str,
        command: &StartNodeTest,
        spec: &JobSpec,
    ) -> Result<Start, Refusal> {
        let distinct: BTreeSet<&String> = command.nodes.iter().collect();
        if distinct.is_empty() || distinct.len() < command.nodes.len() {
            return Err(incomplete("nodes"));
        }
        let automatic = spec.scheduling_priority() == SchedulingPriority::Low;
        let part = Part::of(spec);
        let take = |name: &String| {
            let node = Refusal::if_missing(self.nodes.get(name), name)?;
            let mut free = capacity::free(node, None);
            let problem = match self.test_obstacle(name, automatic, &context.now) {
                Some(obstacle) => obstacle.describe(),
                None if !capacity::has(part, &free) => "has no GPU for the test",
                None => return Ok(capacity::take(part, WantedGpus::of(spec), node, &mut free)),
            };
            Err(Refusal::precondition(name, format!("{name} {problem}")))
        };
        Ok(Start {
            job: job.to_owned(),
            uid: command.uid.clone(),
            nodes: command.nodes.iter().map(take).collect::<Result<_, _>>()?,
            ..Start::default()
        })
    }

    fn check_test_workspace(&self) -> Result<(), Refusal> {
        let Some(workspace) = self.workspaces.get(WORKSPACE) else {
            return Ok(());
        };
        if workspace.uid != WORKSPACE_UID {
            let text = format!(
                "node tests need the name {WORKSPACE}, but a user has created that workspace; delete it"
            );
            return Err(Refusal::precondition(WORKSPACE, text));
        }
        alive(WORKSPACE, workspace.provisioning_state())?;
        let experiment = self.experiments.get(EXPERIMENT);
        experiment.map_or(Ok(()), |it| alive(EXPERIMENT, it.provisioning_state()))
    }

    fn open_test_workspace(&mut self, context: &mut Context) {
        if !self.workspaces.contains_key(WORKSPACE) {
            let workspace = Workspace {
                name: WORKSPACE.to_owned(),
                uid: WORKSPACE_UID.to_owned(),
                creation_time: Some(context.now),
                provisioning_state: ProvisioningState::Succeeded.into(),
                etag: context.etag(),
                ..Workspace::default()
            };
            self.workspaces.insert(WORKSPACE.to_owned(), workspace);
            context.changed(Change::Workspace(WORKSPACE.to_owned()));
        }
        if !self.experiments.contains_key(EXPERIMENT) {
            let experiment = Experiment {
                name: EXPERIMENT.to_owned(),
                uid: WORKSPACE_UID.to_owned(),
                creation_time: Some(context.now),
                provisioning_state: ProvisioningState::Succeeded.into(),
                etag: context.etag(),
            };
            self.experiments.insert(EXPERIMENT.to_owned(), experiment);
            context.changed(Change::Experiment(EXPERIMENT.to_owned()));
        }
    }

    pub(in crate::apply) fn record_node_test(
        &mut self,
        context: &mut Context,
        command: &RecordNodeTest,
    ) -> Applied {
        let name = &command.node;
        let node = Refusal::if_missing(self.nodes.get(name), name)?;
        let found = required(&command.status, "status")?;
        let held = is_held(node);
        let before = node.last_test.clone().filter(|_| held).unwrap_or_default();
        let earlier = node
            .last_test
            .iter()
            .flat_map(|test| &test.unresolved_checks);
        let mut unresolved: BTreeSet<&String> = earlier
            .filter(|check| !command.passed_checks.contains(check))
            .collect();
        if !command.automatic && self.level.has(Feature::UNRESOLVED_CHECKS) {
            unresolved.extend(&found.failed_checks);
        }
        let mut status = NodeTestStatus {
            result: found.result,
            time: Some(context.now),
            reason: cut(found.reason.trim_end_matches('.'), REASON_MAX).into_owned(),
            failed_checks: before.failed_checks,
            unresolved_checks: unresolved.into_iter().cloned().collect(),
        };
        status
            .failed_checks
            .retain(|it| !command.passed_checks.contains(it));
        let (short, reason) = (last_segment(name), status.reason.clone());
        let message = match found.result() {
            NodeTestResult::Pending if held || !is_newly_quarantined(node) => {
                return Ok(Reply::None);
            }
            NodeTestResult::Pending => Some(format!(
                "it was quarantined, and must pass a node test, which starts when its jobs have finished. To skip the test, run `trainyard node retry -n {short}`"
            )),
            NodeTestResult::Failed if command.automatic => {
                status
                    .failed_checks
                    .extend(found.failed_checks.iter().cloned());
                status.failed_checks.sort();
                status.failed_checks.dedup();
                Some(format!(
                    "it failed a node test: {reason}. Fix the cause; the node returns when it passes `trainyard node test -n {short}` or the next automatic test, or now with `trainyard node retry -n {short}`"
                ))
            }
            NodeTestResult::Failed => None,
            // A check that failed was skipped this time.
            _ if !status.failed_checks.is_empty() => {
                status.set_result(NodeTestResult::Failed);
                status.reason = before.reason;
                None
            }
            _ => {
                self.set_test_condition(context, name, None);
                None
            }
        };
        if message.is_some() {
            self.set_test_condition(context, name, message);
        }
        if let Some(node) = self.nodes.get_mut(name) {
            node.last_test = Some(status);
        }
        context.changed(Change::Node(name.clone()));
        Ok(Reply::None)
    }

    /// Sets or clears the condition `NodeTestFails`. Returns whether the node had it.
    pub(in crate::apply) fn set_test_condition(
        &mut self,
        context: &mut Context,
        name: &str,
        message: Option<String>,
    ) -> bool {
        let held = self.nodes.get(name).is_some_and(is_held);
        let Some(node) = self
            .nodes
            .get_mut(name)
            .filter(|_| held || message.is_some())
        else {
            return false;
        };
        self.indexes.failed_checks.remove(node, self.level);
        let place = node
            .conditions
            .iter()
            .position(|it| it.name == NODE_TEST_FAILS);
        let before = place.and_then(|place| node.conditions.remove(place).time);
        let tolerated = node.conditions.iter().any(|it| it.tolerated);
        node.conditions.extend(message.map(|message| NodeCondition {
            name: NODE_TEST_FAILS.to_owned(),
            severity: NodeConditionSeverity::Error.into(),
            message,
            time: before.or(Some(context.now)),
            tolerated,
        }));
        self.indexes.failed_checks.insert(node, self.level);
        let cluster = node.cluster.clone();
        self.weigh_checks(context, &cluster);
        self.conditions_changed(context, name);
        context.changed(Change::Placement);
        held
    }
}
