//! The resources that all clients need, which the first client creates: workspaces with one
//! experiment and one cluster each.
//!
//! In some histories two workspaces share the hosts: their clusters auto-scale and reclaim nodes
//! from each other.

use trainyard_core::State;
use trainyard_core::levels::Level;
use trainyard_proto::v1::{
    AutoScaleSettings, Cluster, Experiment, IdleGpuPolicy, ManualScaleSettings, PreemptionSettings,
    ScaleSettings, SchedulingPolicy, Workspace,
};
use trainyard_store::v1::{self as store, command::Kind};

/// The workspace of every history, and the second one of those in which two share the hosts.
const WORKSPACES: [&str; 2] = ["workspaces/w", "workspaces/v"];

/// One thing that is made.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// A feature level.
    Level(u32),
    /// A workspace, and what it is guaranteed.
    Workspace(&'static str, u32),
    /// An experiment of a workspace.
    Experiment(&'static str),
    /// A cluster of a workspace, with so many nodes; it scales by itself where the hosts are
    /// shared. The last field says whether its trials are short enough to end.
    Cluster(&'static str, u32, bool, bool),
}

/// All steps, the first one last. A history starts at the feature level of the last release, and
/// clients raise it to the newest during the run. One with `trials` starts at the newest.
pub(crate) fn steps(nodes: u32, shared: bool, trials: bool) -> Vec<Step> {
    let [first, second] = WORKSPACES;
    let of = |workspace, guaranteed| {
        [
            Step::Cluster(workspace, nodes, shared, trials),
            Step::Experiment(workspace),
            Step::Workspace(workspace, guaranteed),
        ]
    };
    let mut steps = Vec::new();
    if shared {
        steps.extend(of(second, 1));
    }
    steps.extend(of(first, 0));
    let level = if trials { Level::NEWEST } else { Level::FLOOR };
    steps.push(Step::Level(level.number()));
    steps
}

/// Where the jobs of a client are.
pub(crate) fn experiment(client: usize, shared: bool) -> String {
    let [first, second] = WORKSPACES;
    let workspace = if shared && client % 2 == 1 {
        second
    } else {
        first
    };
    format!("{workspace}/experiments/e")
}

/// Whether everything is there.
pub(crate) fn is_done(state: &State, shared: bool) -> bool {
    let mut needed = WORKSPACES.iter().take(1 + usize::from(shared));
    needed.all(|workspace| {
        let cluster = state.cluster(&format!("{workspace}/clusters/c"));
        let experiment = state.experiment(&format!("{workspace}/experiments/e"));
        cluster.is_some() && experiment.is_some()
    })
}

impl Step {
    /// The command for the log.
    pub(crate) fn command(&self, uid: String, request_id: String) -> Kind {
        match self {
            Step::Level(level) => {
                Kind::RaiseFeatureLevel(store::RaiseFeatureLevel { level: *level })
            }
            Step::Workspace(name, guaranteed_nodes) => {
                Kind::CreateWorkspace(store::CreateWorkspace {
                    workspace: Some(Workspace {
                        name: (*name).to_owned(),
                        uid,
                        guaranteed_nodes: *guaranteed_nodes,
                        weight: (*guaranteed_nodes > 0).then_some(2),
                        ..Workspace::default()
                    }),
                    request_id,
                })
            }
            Step::Experiment(workspace) => Kind::CreateExperiment(store::CreateExperiment {
                experiment: Some(Experiment {
                    name: format!("{workspace}/experiments/e"),
                    uid,
                    ..Experiment::default()
                }),
                request_id,
            }),
            Step::Cluster(workspace, nodes, shared, trials) => {
                let mut cluster = cluster(workspace, *nodes, *shared, uid);
                if *trials {
                    let policy = cluster.scheduling_policy.get_or_insert_default();
                    policy.short_job_time = Some(prost_types::Duration {
                        seconds: 3,
                        nanos: 0,
                    });
                }
                Kind::CreateCluster(store::CreateCluster {
                    cluster: Some(cluster),
                    request_id,
                    ..Default::default()
                })
            }
        }
    }
}

/// A cluster of so many nodes. One that shares them lets jobs run for a second before they can be
/// preempted.
fn cluster(workspace: &str, nodes: u32, shared: bool, uid: String) -> Cluster {
    let second = prost_types::Duration {
        seconds: 1,
        nanos: 0,
    };
    Cluster {
        name: format!("{workspace}/clusters/c"),
        uid,
        scale_settings: Some(ScaleSettings {
            manual: (!shared).then(|| ManualScaleSettings {
                target_node_count: nodes,
                ..ManualScaleSettings::default()
            }),
            auto_scale: shared.then(|| AutoScaleSettings {
                maximum_node_count: nodes,
                node_idle_time_before_scale_down: Some(second),
                ..AutoScaleSettings::default()
            }),
            ..Default::default()
        }),
        idle_gpu_policy: shared.then(|| IdleGpuPolicy {
            timeout: Some(prost_types::Duration {
                seconds: 2,
                nanos: 0,
            }),
            ..IdleGpuPolicy::default()
        }),
        scheduling_policy: shared.then(|| SchedulingPolicy {
            max_set_back: Some(second),
            preemption: Some(PreemptionSettings {
                minimum_run_time: Some(second),
                by_priority: true,
                ..Default::default()
            }),
            ..SchedulingPolicy::default()
        }),
        ..Cluster::default()
    }
}
