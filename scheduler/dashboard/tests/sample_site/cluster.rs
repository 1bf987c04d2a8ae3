//! What the made-up cluster consists of.

use prost_types::Timestamp;
use trainyard_proto::v1::*;

/// Text of a user that must never become markup.
pub const EVIL: &str = "<script>alert('x')</script>\"&";

pub fn now() -> i64 {
    Timestamp::from(std::time::SystemTime::now()).seconds
}

pub fn ago(seconds: i64) -> Option<Timestamp> {
    let nanos = i32::try_from(seconds % 1_000).unwrap();
    Some(Timestamp {
        seconds: now() - seconds,
        nanos,
    })
}

pub fn node(number: usize, jobs: &[Job]) -> Node {
    let name = format!("nodes/gpu{number:04}");
    let held: Vec<(&Job, usize)> = jobs
        .iter()
        .filter_map(|job| {
            let parts = &job
                .attempts
                .last()
                .filter(|_| job.execution_state() == ExecutionState::Running)?
                .nodes;
            Some((job, parts.iter().find(|part| part.node == name)?.gpus.len()))
        })
        .collect();
    let used: usize = held.iter().map(|(_, gpus)| gpus).sum();
    let mut node = Node {
        name,
        inventory: Some(Inventory {
            address: format!("10.0.{}.{}", number / 250, number % 250 + 1),
            cpus: 96,
            memory_bytes: 1 << 40,
            gpus: (0..8)
                .map(|index| Gpu {
                    index,
                    model: "NVIDIA H100 80GB HBM3".into(),
                    ..Gpu::default()
                })
                .collect(),
            os: "Debian GNU/Linux 12 (bookworm)".into(),
            kernel: "6.1.0-28-amd64".into(),
            ..Inventory::default()
        }),
        cluster: "workspaces/vision/clusters/h100".into(),
        node_class: "h100x8".into(),
        agent_version: "0.1.0".into(),
        free_gpus: Some(8 - u32::try_from(used).unwrap()),
        attempts: held
            .iter()
            .map(|(job, _)| format!("{}#1", job.name))
            .collect(),
        state_transition_time: ago(86_000),
        ..Node::default()
    };
    node.set_state(NodeState::Ready);
    match number {
        17 | 401 => {
            node.set_state(NodeState::Unusable);
            node.state_reason =
                "DiskFull: 99 % of /var/lib/trainyard are used; remove files there".into();
            node.conditions = vec![NodeCondition {
                name: "DiskFull".into(),
                message: "99 % of /var/lib/trainyard are used; remove files there".into(),
                severity: NodeConditionSeverity::Error.into(),
                time: ago(900),
                ..NodeCondition::default()
            }];
        }
        2 => {
            node.conditions = vec![NodeCondition {
                name: "GpuNotOffered".into(),
                message: "GPU 8 has fallen off the bus".into(),
                severity: NodeConditionSeverity::Warning.into(),
                time: ago(300),
                ..NodeCondition::default()
            }];
        }
        230 => {
            node.set_state(NodeState::Lost);
            node.state_reason = "its lease is over: no heartbeat for 40 s".into();
        }
        505 => {
            node.silent_since = ago(25);
            node.lost_time = ago(-270);
            node.state_reason = "its agent has not answered since 25 s".into();
        }
        612..616 => node.set_state(NodeState::Preparing),
        700..708 => {
            node.reservations = vec![NodeReservation {
                start_time: ago(3_600),
                end_time: ago(-82_800),
                workspace: "workspaces/speech".into(),
                reason: "deadline of the conference".into(),
                user: "op".into(),
                ..NodeReservation::default()
            }];
        }
        720..724 => node.leaving = true,
        980..1_000 => node.set_power_state(PowerState::Off),
        88..92 => {
            node.reservations = vec![NodeReservation {
                reason: "new disks".into(),
                user: "op".into(),
                ..NodeReservation::default()
            }];
        }
        _ => {}
    }
    node
}

pub fn job(number: usize) -> Job {
    const USERS: [&str; 4] = ["alice", "bob", "carla", "dmitri"];
    let (experiment, id) = if number == 3 {
        ("sweeps", "evil".to_owned())
    } else {
        ("resnet", format!("train-{number:05}"))
    };
    let mut job = Job {
        name: format!("workspaces/vision/experiments/{experiment}/jobs/{id}"),
        uid: format!("uid-{number}"),
        user: USERS[number % 4].into(),
        tool_type: "torchrun".into(),
        creation_time: ago(60 + 20 * i64::try_from(number).unwrap()),
        spec: Some(JobSpec {
            cluster: Some(ResourceId {
                id: "workspaces/vision/clusters/h100".into(),
            }),
            node_count: 1 + u32::try_from(number % 3).unwrap(),
            ..JobSpec::default()
        }),
        ..Job::default()
    };
    let state = match number {
        0..40 => ExecutionState::Queued,
        40..540 => ExecutionState::Running,
        n if n % 9 == 0 => ExecutionState::Failed,
        _ => ExecutionState::Succeeded,
    };
    job.set_execution_state(state);
    if state == ExecutionState::Queued {
        return job;
    }
    let started = job.creation_time.map(|time| Timestamp {
        seconds: time.seconds + i64::try_from(number % 50).unwrap() * 7,
        ..time
    });
    let is_over = state != ExecutionState::Running;
    let part = |node: usize, gpus: std::ops::Range<u32>| AttemptNode {
        node: format!("nodes/gpu{node:04}"),
        gpus: gpus.collect(),
        ..AttemptNode::default()
    };
    let place = number * 2 % 1_000;
    let mut attempt = Attempt {
        number: 1,
        start_time: started,
        end_time: is_over.then(|| ago(50)).flatten(),
        nodes: if number.is_multiple_of(2) {
            vec![part(place, 0..4), part(place + 1, 0..8)]
        } else {
            vec![part(place, 0..3)]
        },
        ..Attempt::default()
    };
    let mut info = ExecutionInfo {
        start_time: started,
        end_time: attempt.end_time,
        ..ExecutionInfo::default()
    };
    if state == ExecutionState::Failed {
        attempt.set_outcome(AttemptOutcome::Failed);
        info.exit_code = Some(1);
        info.errors = vec![BatchAiError {
            code: "JobFailed".into(),
            message: format!("a task ended with exit code 1 {EVIL}"),
            details: vec![NameValuePair {
                name: "node".into(),
                value: "gpu0007".into(),
            }],
        }];
    } else if is_over {
        attempt.set_outcome(AttemptOutcome::Succeeded);
        info.exit_code = Some(0);
    }
    job.execution_info = Some(info);
    job.attempts = vec![attempt];
    job
}

/// What a node has of an attempt whose script prints its loss.
fn printing(loss: f64) -> AttemptNode {
    let metric = |name: &str, last: f64, lowest: f64, highest: f64| PrintedMetric {
        last_is_nan: false,
        name: name.into(),
        last,
        lowest,
        highest,
        ..Default::default()
    };
    AttemptNode {
        node: "nodes/gpu0080".into(),
        gpus: vec![0],
        status: Some(AttemptNodeStatus {
            metrics: vec![
                metric("epoch", 40.0, 1.0, 40.0),
                metric("loss", loss, loss, 4.3),
                metric("accuracy", 93.0, 15.0, 93.0),
            ],
            ..AttemptNodeStatus::default()
        }),
        ..AttemptNode::default()
    }
}

/// Two jobs with long names and texts, to test page widths.
pub fn odd_jobs() -> Vec<Job> {
    let place =
        "workspaces/graphics/experiments/neural-radiance-fields-for-large-outdoor-scenes/jobs";
    let mut failed = job(900);
    failed.name = format!("{place}/nerf-city-4096x4096-batch-64-cosine-warmup-5000-seed-1234567");
    failed.user = "anna-katharina.von-hohenfels-schwarzenbach".into();
    failed.creation_time = ago(95);
    failed.attempts = (1..=4)
        .map(|number| Attempt {
            number,
            outcome: if number == 4 {
                AttemptOutcome::Failed
            } else {
                AttemptOutcome::NodeLost
            }
            .into(),
            ..failed.attempts[0].clone()
        })
        .collect();
    if let Some(info) = &mut failed.execution_info {
        info.errors[0].message = "rank 3 on gpu0007 ended with exit code 1: torch.cuda.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.25 GiB (GPU 0; 79.15 GiB total capacity; 61.03 GiB already allocated)".into();
    }
    let mut ending = job(42);
    ending.name = format!("{place}/ending");
    ending.creation_time = ago(99);
    ending.set_execution_state(ExecutionState::Terminating);
    ending.execution_state_transition_time = ago(8);
    vec![failed, ending]
}

/// 1,000 jobs of one sweep among the others.
pub fn array() -> Vec<Job> {
    let created = ago(300);
    (0..1_000)
        .map(|index| {
            let mut job = Job {
                name: format!("workspaces/vision/experiments/sweeps/jobs/lr-{index}"),
                user: "alice".into(),
                creation_time: created,
                array: Some(JobArrayMember {
                    uid: "sweep-1".into(),
                    index,
                    size: 1_000,
                    max_running_jobs: 8,
                    ..Default::default()
                }),
                spec: Some(JobSpec {
                    node_count: 1,
                    cluster: Some(ResourceId {
                        id: "workspaces/vision/clusters/h100".into(),
                    }),
                    resources_per_node: Some(ResourcesPerNode {
                        gpus: Some(1),
                        ..ResourcesPerNode::default()
                    }),
                    ..JobSpec::default()
                }),
                ..Job::default()
            };
            job.spec.as_mut().unwrap().custom_toolkit_settings = Some(CustomToolkitSettings {
                command_line: format!("python train.py --seed {}", index % 3),
                ..CustomToolkitSettings::default()
            });
            job.spec.as_mut().unwrap().environment_variables = vec![EnvironmentVariable {
                name: "PARAM_LR".into(),
                value: format!("{:.4}", f64::from(index + 1) / 5_000.0),
            }];
            if index < 308 {
                let start_time = created.map(|time| Timestamp {
                    seconds: time.seconds + i64::from(index % 40),
                    ..time
                });
                job.attempts = vec![Attempt {
                    number: 1,
                    start_time,
                    nodes: vec![printing(f64::from(index % 37) / 10.0 + 0.1)],
                    ..Attempt::default()
                }];
            }
            job.set_execution_state(match index {
                0..9 => ExecutionState::Failed,
                9..300 => ExecutionState::Succeeded,
                300..308 => ExecutionState::Running,
                _ => ExecutionState::Queued,
            });
            job
        })
        .collect()
}
