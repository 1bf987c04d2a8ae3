//! Jobs for the tests of the commands' output, at 12:00 UTC on 2031-05-17.

use jiff::tz::TimeZone;
use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptSummary, ExecutionState, JobSummary, JobSummaryDetails, ResourcesPerNode, Step,
    WaitReason,
};

use super::viewer::{Account, Viewer};
use crate::jobs::Listing;
use crate::times::Clock;

const NOON: i64 = 1_936_785_600;

fn minutes_ago(minutes: i64) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: NOON - minutes * 60,
        nanos: 0,
    })
}

/// The user `ann`, whose login name is `login`.
pub(crate) fn viewer() -> Viewer {
    let account = Account {
        uid: 1000,
        gid: 100,
        group: "users".into(),
    };
    Viewer {
        clock: Clock::new(NOON, TimeZone::UTC),
        caller: "ann".into(),
        login: "login".into(),
        convert: true,
        unit: None,
        cluster_name: "site".into(),
        accounts: std::cell::RefCell::new(
            [("ann".into(), Some(account)), ("bob".into(), None)].into(),
        ),
    }
}

fn job(number: u32, name: &str, state: ExecutionState) -> JobSummary {
    JobSummary {
        name: format!("workspaces/lab/experiments/slurm/jobs/job-{number}"),
        number,
        display_name: name.into(),
        user: "ann".into(),
        clusters: vec!["workspaces/lab/clusters/gpu".into()],
        state: state.into(),
        creation_time: minutes_ago(180),
        node_count: 1,
        time_limit_seconds: 7200,
        has_script: true,
        details: Some(
            JobSummaryDetails {
                directory: "/home/ann".into(),
                ..Default::default()
            }
            .into(),
        ),
        ..Default::default()
    }
}

/// A job that was cancelled in the queue, one that runs again after a lost node, and queued jobs of
/// an array.
pub(crate) fn listing() -> Listing {
    let cancelled = JobSummary {
        error_code: "JobTerminated".into(),
        ended_by: "ann".into(),
        end_time: minutes_ago(170),
        ..job(10000, "old", ExecutionState::Failed)
    };
    let step = |number, name: &str| Step {
        number,
        name: name.into(),
        nodes: vec![1],
        cpus: 2,
        start_time: minutes_ago(80),
        ..Step::default()
    };
    let attempt = AttemptSummary {
        start_time: minutes_ago(90),
        nodes: vec!["nodes/n2".into(), "nodes/n1".into()],
        gpus: 4,
        cpus: 8,
        peak_memory_bytes: 2 << 20,
        ..Default::default()
    };
    let lost = AttemptSummary {
        start_time: minutes_ago(120),
        end_time: minutes_ago(100),
        error_code: "NodeLost".into(),
        ..attempt.clone()
    };
    let steps = vec![
        Step {
            end_time: minutes_ago(79),
            exit_code: 3,
            ..step(0, "setup")
        },
        step(1, "python"),
    ];
    let running = JobSummary {
        node_count: 2,
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(2),
            cpus: 4,
            ..Default::default()
        }),
        memory_mib: Some(4096),
        attempt: Some(AttemptSummary { steps, ..attempt }.into()),
        earlier_attempts: vec![lost],
        restart_count: 1,
        ..job(10001, "pretraining", ExecutionState::Running)
    };
    let queued = JobSummary {
        user: "bob".into(),
        array_number: 10002,
        array_indexes: vec![0, 1, 2, 7],
        max_running_jobs: 2,
        wait_reason: WaitReason::ArrayLimit.into(),
        ..job(10002, "sweep\nx", ExecutionState::Queued)
    };
    Listing {
        jobs: vec![cancelled, running, queued],
        now: NOON,
        caller: "ann".into(),
    }
}
