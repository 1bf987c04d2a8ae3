//! An in-process cluster: the schedulers' state and placement, with simulated agents and a manually
//! advanced clock.
//!
//! Every change is a command that a real leader would write, or a report that an agent would send.
//! Agents prepare, stop and clean up instantly. Nothing here makes a decision that belongs to the
//! schedulers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use prost_types::Timestamp;
use trainyard_builders::JobBuilder;
use trainyard_core::levels::{self, Level};
use trainyard_core::placement::{self, Next, Planner};
use trainyard_core::{Change, Reply, State};
use trainyard_proto::v1::{
    AttemptNodePhase, AttemptNodeStatus, AttemptPhase, Cluster, ExecutionState, Experiment, Gpu,
    Hello, Inventory, Job, JobConstraints, JobSpec, ManualScaleSettings, ObservedAttempt,
    ResourceId, ResourcesPerNode, RetentionPolicy, ScaleSettings, SchedulingPolicy, Workspace,
};
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{
    CreateCluster, CreateExperiment, CreateJob, CreateJobSet, CreateWorkspace, JobReference,
    NewSetJob, RaiseFeatureLevel, RegisterNode, RemoveJobs, ReportAttempts, command::Kind,
};

use crate::error::{BenchError, Context, Result};

const WORKSPACE: &str = "workspaces/w";
const CLUSTER: &str = "workspaces/w/clusters/c";
const DEBUG_CLUSTER: &str = "workspaces/w/clusters/debug";
/// Finished jobs that the workspace keeps, so that memory stays flat.
const KEPT_JOBS: u32 = 1_000;
/// Most jobs that one command removes.
const REMOVED_AT_ONCE: usize = 500;

/// A job that is to be created.
#[derive(Debug, Clone, Default)]
pub(crate) struct Wanted<'a> {
    /// Names it.
    pub(crate) number: u32,
    /// An experiment made by [`Site::add_experiment`].
    pub(crate) experiment: &'a str,
    /// Who creates it.
    pub(crate) user: &'a str,
    /// Nodes of the gang.
    pub(crate) nodes: u32,
    /// `JobSpec.segment`.
    pub(crate) segment: u32,
    /// GPUs of each of them.
    pub(crate) gpus_per_node: u32,
    /// `maxWallClockTime` in seconds.
    pub(crate) limit_s: Option<u64>,
    /// Whether it asks for a trial.
    pub(crate) trial: bool,
    /// Whether it also waits for the node of [`Site::add_debug_node`], and prefers that.
    pub(crate) may_debug: bool,
}

/// What happened to a job on its nodes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Happened {
    /// An attempt holds these GPUs, by node.
    Started(u32, Vec<(usize, u32)>),
    /// Its GPUs are free again, and it has ended.
    Ended(u32, Vec<(usize, u32)>),
    /// Its GPUs are free again, and it waits again.
    Requeued(u32, Vec<(usize, u32)>),
}

/// An attempt as the agents know it.
#[derive(Debug)]
struct Held {
    name: String,
    uid: String,
    attempt: u32,
    epoch: u64,
    parts: Vec<Part>,
}

#[derive(Debug)]
struct Part {
    node: usize,
    gpus: u32,
    phase: AttemptNodePhase,
}

impl Held {
    fn allocation(&self) -> Vec<(usize, u32)> {
        self.parts
            .iter()
            .map(|part| (part.node, part.gpus))
            .collect()
    }

    fn observed(&self, phase: AttemptNodePhase) -> ObservedAttempt {
        let exited = matches!(phase, AttemptNodePhase::Exited | AttemptNodePhase::Cleaned);
        ObservedAttempt {
            job: self.name.clone(),
            uid: self.uid.clone(),
            attempt: self.attempt,
            epoch: self.epoch,
            status: Some(AttemptNodeStatus {
                phase: phase.into(),
                exit_code: exited.then_some(0),
                ..AttemptNodeStatus::default()
            }),
            ..Default::default()
        }
    }
}

/// An in-process cluster with simulated agents and a manual clock.
#[derive(Debug, Default)]
pub(crate) struct Site {
    pub(crate) state: State,
    /// What the clock shows, in milliseconds since 1970.
    pub(crate) now_ms: u64,
    /// How long each look for something to start took.
    pub(crate) looks: Vec<Duration>,
    index: u64,
    planner: Planner,
    nodes: Vec<(String, u64)>,
    numbers: HashMap<String, usize>,
    /// Nodes whose agents have not seen what they shall hold.
    behind: BTreeSet<String>,
    held: BTreeMap<u32, Held>,
}

impl Site {
    /// A workspace with one cluster of `nodes` nodes.
    pub(crate) fn new(
        nodes: u32,
        gpus_per_node: u32,
        policy: Option<SchedulingPolicy>,
        now_ms: u64,
    ) -> Result<Self> {
        Self::in_racks(nodes, gpus_per_node, 0, policy, now_ms)
    }

    /// The same in racks of `rack_size` nodes, or with 0 without a topology.
    pub(crate) fn in_racks(
        nodes: u32,
        gpus_per_node: u32,
        rack_size: u32,
        policy: Option<SchedulingPolicy>,
        now_ms: u64,
    ) -> Result<Self> {
        let mut site = Self {
            now_ms,
            ..Self::default()
        };
        site.apply(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: Level::NEWEST.number(),
        }))?;
        site.apply(Kind::CreateWorkspace(CreateWorkspace {
            workspace: Some(Workspace {
                name: WORKSPACE.into(),
                uid: "w".into(),
                retention: Some(RetentionPolicy {
                    max_finished_jobs: KEPT_JOBS,
                    ..RetentionPolicy::default()
                }),
                ..Workspace::default()
            }),
            ..CreateWorkspace::default()
        }))?;
        site.create_cluster(CLUSTER, nodes, policy)?;
        for number in 0..nodes {
            site.register(number, gpus_per_node, number.checked_div(rack_size))?;
        }
        site.plan()?;
        site.settle()?;
        Ok(site)
    }

    /// Adds a second cluster with one more node.
    pub(crate) fn add_debug_node(
        &mut self,
        gpus: u32,
        policy: Option<SchedulingPolicy>,
    ) -> Result<()> {
        self.create_cluster(DEBUG_CLUSTER, 1, policy)?;
        self.register(
            u32::try_from(self.nodes.len()).unwrap_or(u32::MAX),
            gpus,
            None,
        )?;
        self.plan()?;
        self.settle().map(drop)
    }

    fn create_cluster(
        &mut self,
        name: &str,
        nodes: u32,
        policy: Option<SchedulingPolicy>,
    ) -> Result<()> {
        self.apply(Kind::CreateCluster(CreateCluster {
            cluster: Some(Cluster {
                name: name.into(),
                uid: last_segment(name).into(),
                scheduling_policy: policy,
                scale_settings: Some(ScaleSettings {
                    manual: Some(ManualScaleSettings {
                        target_node_count: nodes,
                        ..ManualScaleSettings::default()
                    }),
                    ..ScaleSettings::default()
                }),
                ..Cluster::default()
            }),
            ..CreateCluster::default()
        }))?;
        Ok(())
    }

    fn register(&mut self, number: u32, gpus: u32, rack: Option<u32>) -> Result<()> {
        let node = format!("n{number:05}");
        let hello = Hello {
            agent_address: format!("{node}:7000"),
            node: node.clone(),
            boot_id: "b".into(),
            node_class: "bench".into(),
            inventory: Some(Inventory {
                address: node.clone(),
                cpus: 64,
                continues_jobs: true,
                topology: rack
                    .map(|rack| format!("rack{rack:04}"))
                    .unwrap_or_default(),
                gpus: (0..gpus)
                    .map(|index| Gpu {
                        index,
                        ..Gpu::default()
                    })
                    .collect(),
                ..Inventory::default()
            }),
            ..Hello::default()
        };
        let Reply::Node(made) =
            self.apply(Kind::RegisterNode(RegisterNode { hello: Some(hello) }))?
        else {
            return Err(BenchError::new("a node was not registered"));
        };
        self.numbers.insert(made.name.clone(), self.nodes.len());
        self.nodes.push((made.name, made.session_epoch));
        Ok(())
    }

    /// Makes an experiment, which jobs name by its id.
    pub(crate) fn add_experiment(&mut self, id: &str) -> Result<()> {
        let experiment = Experiment {
            name: format!("{WORKSPACE}/experiments/{id}"),
            uid: id.into(),
            ..Experiment::default()
        };
        self.apply(Kind::CreateExperiment(CreateExperiment {
            experiment: Some(experiment),
            ..CreateExperiment::default()
        }))?;
        Ok(())
    }

    /// Resource name of a job.
    pub(crate) fn job_name(experiment: &str, number: u32) -> String {
        format!("{WORKSPACE}/experiments/{experiment}/jobs/{number}")
    }

    /// Queues a job.
    pub(crate) fn submit(&mut self, wanted: &Wanted) -> Result<()> {
        self.apply(Kind::CreateJob(CreateJob {
            job: Some(Self::job(wanted)),
            ..CreateJob::default()
        }))?;
        Ok(())
    }

    /// Queues jobs of one user as a set.
    pub(crate) fn submit_set(&mut self, wanted: &[Wanted]) -> Result<()> {
        let entries = wanted.iter().map(|wanted| {
            let mut spec = Self::job(wanted).spec.unwrap_or_default();
            spec.set_member.get_or_insert_default().entry = format!("m-{}", wanted.number);
            NewSetJob {
                spec: Some(spec),
                ..NewSetJob::default()
            }
        });
        self.apply(Kind::CreateJobSet(CreateJobSet {
            job: wanted.first().map(Self::job),
            jobs: entries.collect(),
            ..CreateJobSet::default()
        }))?;
        Ok(())
    }

    fn job(wanted: &Wanted) -> Job {
        let name = Self::job_name(wanted.experiment, wanted.number);
        let limit = wanted.limit_s.map(|seconds| prost_types::Duration {
            seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
            nanos: 0,
        });
        let mut job = Job {
            name,
            uid: wanted.number.to_string(),
            user: wanted.user.into(),
            spec: Some(JobSpec {
                segment: wanted.segment,
                resources_per_node: Some(ResourcesPerNode {
                    gpus: Some(wanted.gpus_per_node),
                    ..Default::default()
                }),
                constraints: (limit.is_some() || wanted.trial).then(|| {
                    Box::new(JobConstraints {
                        max_wall_clock_time: limit,
                        trial: wanted.trial,
                        ..JobConstraints::default()
                    })
                }),
                ..JobBuilder::new("train")
                    .cluster(CLUSTER)
                    .nodes(wanted.nodes)
                    .spec()
            }),
            ..Job::default()
        };
        if let Some(spec) = job.spec.as_mut().filter(|_| wanted.may_debug) {
            set_clusters(
                spec,
                [DEBUG_CLUSTER, CLUSTER]
                    .map(|id| ResourceId { id: id.into() })
                    .into(),
            );
        }
        job
    }

    /// Looks for something to do and does it until nothing is left, as the leader's loop does.
    /// Gives the number of jobs that it started.
    pub(crate) fn plan(&mut self) -> Result<usize> {
        let mut starts = 0;
        loop {
            let begun = Instant::now();
            let plan = placement::plan(&self.state, &BTreeSet::new(), &self.time());
            self.looks.push(begun.elapsed());
            match self.planner.next(plan) {
                Next::Wait => return Ok(starts),
                Next::Propose(plan) => {
                    starts += plan.starts.len();
                    self.apply(Kind::ApplyPlan(plan))?;
                }
                Next::Stuck(plan) => {
                    return Err(BenchError::new(format!("a plan had no effect: {plan:?}")));
                }
            }
        }
    }

    /// The tasks of a job end with status 0 on all of its nodes.
    pub(crate) fn exit(&mut self, job: u32) -> Result<()> {
        let Some(held) = self.held.get_mut(&job) else {
            return Err(BenchError::new(format!("job {job} ends and does not run")));
        };
        for part in &mut held.parts {
            part.phase = AttemptNodePhase::Exited;
        }
        let observed = held.observed(AttemptNodePhase::Exited);
        let nodes: Vec<usize> = held.parts.iter().map(|part| part.node).collect();
        for node in nodes {
            self.report(node, vec![observed.clone()])?;
        }
        Ok(())
    }

    /// The agents do what they are told, until they have nothing more to report.
    pub(crate) fn settle(&mut self) -> Result<Vec<Happened>> {
        let mut happened = Vec::new();
        while let Some(node) = self.behind.pop_first() {
            self.obey(&node, &mut happened)?;
        }
        Ok(happened)
    }

    fn obey(&mut self, name: &str, happened: &mut Vec<Happened>) -> Result<()> {
        let desired = self.state.desired(name);
        let Some(node) = self.numbers.get(name).copied() else {
            return Ok(());
        };
        let (mut reports, mut cleaned) = (Vec::new(), Vec::new());
        for order in desired.assignments {
            let job = number_of(&order.job)?;
            let known = self
                .held
                .get(&job)
                .is_some_and(|held| held.attempt == order.attempt);
            if !known {
                let parts = order.nodes.iter().map(|part| Part {
                    node: self.numbers.get(&part.node).copied().unwrap_or_default(),
                    gpus: u32::try_from(part.gpus.len()).unwrap_or(u32::MAX),
                    phase: AttemptNodePhase::Unspecified,
                });
                let held = Held {
                    parts: parts.collect(),
                    name: order.job.clone(),
                    uid: order.uid.clone(),
                    attempt: order.attempt,
                    epoch: order.epoch,
                };
                happened.push(Happened::Started(job, held.allocation()));
                self.held.insert(job, held);
            }
            let Some(held) = self.held.get_mut(&job) else {
                continue;
            };
            let Some(at) = held.parts.iter().position(|part| part.node == node) else {
                continue;
            };
            let phase = match (order.phase(), held.parts[at].phase) {
                (AttemptPhase::Prepare, AttemptNodePhase::Unspecified) => {
                    AttemptNodePhase::Prepared
                }
                (AttemptPhase::Stop, before) if before != AttemptNodePhase::Cleaned => {
                    cleaned.push(job);
                    AttemptNodePhase::Cleaned
                }
                _ => continue,
            };
            held.parts[at].phase = phase;
            reports.push(held.observed(phase));
        }
        if !reports.is_empty() {
            self.report(node, reports)?;
        }
        for job in cleaned {
            self.release(job, happened)?;
        }
        Ok(())
    }

    /// Once all nodes of an attempt are clean, the state says what became of its job.
    fn release(&mut self, job: u32, happened: &mut Vec<Happened>) -> Result<()> {
        let clean = |part: &Part| part.phase == AttemptNodePhase::Cleaned;
        if !self
            .held
            .get(&job)
            .is_some_and(|held| held.parts.iter().all(clean))
        {
            return Ok(());
        }
        let Some(held) = self.held.remove(&job) else {
            return Ok(());
        };
        let state = |site: &Self| site.state.job(&held.name).map(|job| job.execution_state());
        // The success of a later attempt needs a verdict, which has a plan of its own.
        if state(self) == Some(ExecutionState::Running) {
            let verdicts = placement::plan(&self.state, &BTreeSet::new(), &self.time());
            self.apply(Kind::ApplyPlan(verdicts))?;
        }
        happened.push(match state(self) {
            Some(ExecutionState::Succeeded) => Happened::Ended(job, held.allocation()),
            Some(ExecutionState::Queued) => Happened::Requeued(job, held.allocation()),
            other => {
                return Err(BenchError::new(format!("job {job} has become {other:?}")));
            }
        });
        Ok(())
    }

    fn report(&mut self, node: usize, attempts: Vec<ObservedAttempt>) -> Result<()> {
        let Some((name, session_epoch)) = self.nodes.get(node).cloned() else {
            return Err(BenchError::new(format!("there is no node {node}")));
        };
        self.apply(Kind::ReportAttempts(ReportAttempts {
            node: name,
            session_epoch,
            attempts,
            ..ReportAttempts::default()
        }))?;
        Ok(())
    }

    /// Removes what the workspace does not keep, as the leader does.
    pub(crate) fn retire(&mut self) -> Result<()> {
        loop {
            let retired = self.state.retired_jobs(&self.time(), REMOVED_AT_ONCE);
            if retired.is_empty() {
                return Ok(());
            }
            let jobs = retired.into_iter().map(|job| JobReference {
                name: job.name,
                uid: job.uid,
            });
            self.apply(Kind::RemoveJobs(RemoveJobs {
                jobs: jobs.collect(),
            }))?;
        }
    }

    /// What the clock shows.
    pub(crate) fn time(&self) -> Timestamp {
        Timestamp {
            seconds: i64::try_from(self.now_ms / 1_000).unwrap_or(i64::MAX),
            nanos: i32::try_from(self.now_ms % 1_000 * 1_000_000).unwrap_or(0),
        }
    }

    fn apply(&mut self, kind: Kind) -> Result<Reply> {
        self.index += 1;
        let outcome = self
            .state
            .apply(self.index, &levels::command(kind, self.time()));
        for change in outcome.changes {
            if let Change::Desired(node) = change {
                self.behind.insert(node);
            }
        }
        outcome.reply.cannot("apply a command")
    }
}

/// The number that [`Site::submit`] named a job by.
fn number_of(job: &str) -> Result<u32> {
    let id = job.rsplit(['/', '-']).next().unwrap_or(job);
    id.parse().cannot(format_args!("tell which job {job} is"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(number: u32, nodes: u32) -> Wanted<'static> {
        Wanted {
            number,
            experiment: "e",
            user: "u",
            nodes,
            gpus_per_node: 4,
            limit_s: Some(60),
            ..Wanted::default()
        }
    }

    #[test]
    fn jobs_run_through_the_schedulers_own_state() {
        let mut site = Site::new(2, 4, None, 1_000).unwrap();
        site.add_experiment("e").unwrap();
        site.submit(&wanted(0, 2)).unwrap();
        site.submit(&wanted(1, 1)).unwrap();
        assert_eq!(site.plan().unwrap(), 1);
        let both = vec![(0, 4), (1, 4)];
        assert_eq!(site.settle().unwrap(), [Happened::Started(0, both.clone())]);
        site.exit(0).unwrap();
        assert_eq!(site.settle().unwrap(), [Happened::Ended(0, both)]);
        assert_eq!(site.plan().unwrap(), 1);
        assert_eq!(site.settle().unwrap(), [Happened::Started(1, vec![(0, 4)])]);
        assert!(site.exit(7).is_err());
    }
}
