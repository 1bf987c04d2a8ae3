//! The made-up site's answers for the overview, the queue, a workspace and the site's health.

use std::pin::Pin;

use prost::Message;
use prost_types::Duration;
use tonic::Status;
use trainyard_http::{Scheduler, Schedulers};
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::*;

use crate::cluster::{EVIL, ago, now};
use crate::grpc::{Answer, one};

/// Three schedulers, of which the third is down.
#[derive(Debug)]
pub struct TwoOfThree;

impl Schedulers for TwoOfThree {
    fn current(&self) -> Pin<Box<dyn Future<Output = Vec<Scheduler>> + Send + '_>> {
        let scheduler = |id| Scheduler {
            id,
            address: format!("yard{id}.example.org:7443"),
            dashboard: if id == 2 {
                "https://yard2.example.org:7480/ui".into()
            } else {
                String::new()
            },
            is_local: id == 1,
            responds: id != 3,
            leads: id == 2,
        };
        Box::pin(async move { [1, 2, 3].map(scheduler).into() })
    }
}

/// `None` for other methods.
pub fn answer(jobs: &[Job], path: &str, request: &[u8]) -> Option<Answer> {
    let in_state = |state| {
        jobs.iter()
            .filter(move |job| job.execution_state() == state)
    };
    Some(match path {
        "UsageService/ListGpuAllocations" => one(&ListGpuAllocationsResponse {
            allocations: in_state(ExecutionState::Running).map(allocation).collect(),
            ..Default::default()
        }),
        "UsageService/GetUsageHistory" => {
            one(&history(GetUsageHistoryRequest::decode(request).unwrap()))
        }
        "UsageService/GetQuota" => {
            let limits = |gpus| UserLimits {
                gpus: Some(gpus),
                ..Default::default()
            };
            one(&Quota {
                each_user: Some(limits(64)),
                users: [(EVIL.to_owned(), limits(512))].into(),
                ..Default::default()
            })
        }
        "SummaryService/ListFinishedJobs" => {
            let latest = |state| {
                in_state(state)
                    .filter(|job| job.array.as_ref().is_none_or(|it| it.index == 0))
                    .take(5)
                    .map(finished)
                    .collect()
            };
            one(&ListFinishedJobsResponse {
                succeeded_count: 3_410,
                failed_count: 426,
                cancelled_count: 12,
                counted_since: None,
                failed: latest(ExecutionState::Failed),
                succeeded: latest(ExecutionState::Succeeded),
                restarted: in_state(ExecutionState::Running)
                    .take(1)
                    .map(restarted)
                    .collect(),
                restarted_count: 1,
                restarts_incomplete: false,
            })
        }
        "SummaryService/ListRecentEvents" => {
            events(jobs, &ListRecentEventsRequest::decode(request).unwrap())
        }
        "SummaryService/GetClusterSchedule" => {
            let queued = (1..).zip(in_state(ExecutionState::Queued).take(12));
            let running = in_state(ExecutionState::Running).take(10);
            let held = in_state(ExecutionState::Queued).skip(12).take(1);
            one(&ClusterSchedule {
                queued: queued
                    .map(|(position, job)| in_queue(position, job))
                    .collect(),
                queued_count: 731,
                running: running
                    .map(|job| ScheduledJob {
                        start_time: job.creation_time,
                        ..scheduled(job)
                    })
                    .collect(),
                running_count: 508,
                blocked: held
                    .map(|job| ScheduledJob {
                        held: true,
                        blocker: blocker(Reason::Held(JobHeld {})),
                        ..scheduled(job)
                    })
                    .collect(),
                blocked_count: 1,
            })
        }
        "SummaryService/ListQueueLengths" => one(&ListQueueLengthsResponse {
            lengths: [("workspaces/vision/clusters/h100".to_owned(), 731)].into(),
        }),
        "SummaryService/ListWorkspaceMembers" => {
            let member = |name: &str, role: Role| WorkspaceMember {
                name: name.into(),
                role: role.into(),
            };
            one(&ListWorkspaceMembersResponse {
                members: vec![
                    member("alice", Role::Owner),
                    member("carla", Role::Contributor),
                ],
                member_count: 2,
                groups: vec![member(EVIL, Role::Reader)],
            })
        }
        "WorkspaceService/GetWorkspace" => match GetWorkspaceRequest::decode(request).unwrap().name
        {
            name if name == "workspaces/vision" => one(&Workspace {
                name,
                weight: Some(2),
                storage_bindings: vec![StorageBinding {
                    share: "data".into(),
                    target: Some(storage_binding::Target::HostPath(format!("/mnt/{EVIL}"))),
                    ..Default::default()
                }],
                shares: vec![WorkspaceShare {
                    node_class: "h100x8".into(),
                    nodes: 40,
                    share: 32,
                    shared_nodes: 64,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            name => Err(Status::not_found(format!("{name} does not exist"))),
        },
        "CertificateService/ListAuthorities" => one(&ListAuthoritiesResponse {
            authorities: vec![Authority {
                expire_time: ago(-200_000_000),
                ..Default::default()
            }],
        }),
        "CertificateService/ListCertificates" => one(&ListCertificatesResponse {
            certificates: vec![Certificate {
                name: "node/gpu0001".into(),
                expire_time: ago(-900_000),
                ..Default::default()
            }],
        }),
        "NotificationService/ListSubscriptions" => one(&ListSubscriptionsResponse {
            subscriptions: vec![Subscription {
                name: "users/alice/subscriptions/chat".into(),
                destination: "https://chat.example.org".into(),
                last_error: format!("500 {EVIL}"),
                ..Default::default()
            }],
            ..Default::default()
        }),
        _ => return None,
    })
}

/// The GPUs of the jobs whose names end in `42` are idle.
fn allocation(job: &Job) -> GpuAllocation {
    let is_idle = job.name.ends_with("42");
    let parts = job.attempts.iter().flat_map(|attempt| &attempt.nodes);
    let gpus = parts.flat_map(|part| {
        part.gpus.iter().map(move |index| AllocatedGpu {
            node: part.node.clone(),
            index: *index,
            busy_percent: Some(if is_idle { 0 } else { 80 + index * 2 }),
            idle_seconds: if is_idle { 1_500 } else { 0 },
        })
    });
    GpuAllocation {
        job: job.name.clone(),
        user: job.user.clone(),
        start_time: job.creation_time,
        gpus: gpus.collect(),
        ..Default::default()
    }
}

fn history(request: GetUsageHistoryRequest) -> UsageHistory {
    let from = request.start_time.unwrap().seconds;
    let step = (now() - from) / 200;
    let point = |number: i32| {
        let wave = f64::from(number) / 17.0;
        let allocated = 3_400.0 + 900.0 * wave.sin() + 200.0 * (wave * 4.3).cos();
        UsageHistoryPoint {
            time: Some(prost_types::Timestamp {
                seconds: from + step * i64::from(number),
                nanos: 0,
            }),
            gpus: 7_800.0,
            allocated_gpus: allocated,
            measured_gpus: allocated,
            idle_gpus: 500.0 + 300.0 * (wave * 2.0).sin(),
            gpu_percent: Some(80.0),
            running_jobs: allocated / 7.0,
            queued_jobs: 400.0 + 350.0 * (wave / 2.0).cos(),
            ..Default::default()
        }
    };
    UsageHistory {
        step: Some(Duration {
            seconds: step,
            nanos: 0,
        }),
        series: vec![UsageSeries {
            name: request.name,
            points: (0..200).map(point).collect(),
        }],
    }
}

fn restarted(job: &Job) -> RestartedJob {
    RestartedJob {
        job: job.name.clone(),
        user: job.user.clone(),
        state: "running".into(),
        restarts: 2,
        time: ago(7_200),
        error: Some(BatchAiError {
            code: "JobStalled".into(),
            message: "The job made no progress for 10 minutes.".into(),
            details: Vec::new(),
        }),
    }
}

fn finished(job: &Job) -> FinishedJob {
    let info = job.execution_info.clone().unwrap_or_default();
    FinishedJob {
        job: job.name.clone(),
        user: job.user.clone(),
        end_time: info.end_time.or(job.creation_time),
        error: info.errors.into_iter().next(),
        array: job.array.clone().unwrap_or_default().uid,
        other_failures: 0,
        attempts: 1,
    }
}

fn events(jobs: &[Job], request: &ListRecentEventsRequest) -> Answer {
    if !["", "nodes/", "workspaces/"]
        .iter()
        .any(|root| request.prefix == *root || !root.is_empty() && request.prefix.starts_with(root))
    {
        return Err(Status::invalid_argument(
            "no resource name starts with this prefix",
        ));
    }
    let event = |name: &str, summary: String, user: &str| RecentEvent {
        event: Some(WatchEvent {
            name: name.into(),
            time: ago(600),
            summary,
            user: user.into(),
            r#type: WatchEventType::Updated.into(),
            ..Default::default()
        }),
        similar_count: 0,
    };
    let drain = event(
        "nodes/gpu0088",
        "drained in workspaces/vision/clusters/h100: new disks".into(),
        "op",
    );
    let starts = jobs
        .iter()
        .take(60)
        .map(|job| event(&job.name, format!("running on nodes/gpu0001 {EVIL}"), ""));
    let mut events: Vec<RecentEvent> = [drain].into_iter().chain(starts).collect();
    events.retain(|it| it.event.as_ref().unwrap().name.starts_with(&request.prefix));
    one(&ListRecentEventsResponse { events })
}

fn blocker(reason: Reason) -> Option<Blocker> {
    Some(Blocker {
        reason: Some(reason),
        remedy: String::new(),
    })
}

fn scheduled(job: &Job) -> ScheduledJob {
    ScheduledJob {
        job: job.name.clone(),
        user: job.user.clone(),
        node_count: job.spec.as_ref().unwrap().node_count,
        time_limit: Some(Duration {
            seconds: 7_200,
            nanos: 0,
        }),
        ..Default::default()
    }
}

fn in_queue(position: u32, job: &Job) -> ScheduledJob {
    let busy = NotEnoughNodes {
        wanted: 2,
        busy: 3,
        ..Default::default()
    };
    ScheduledJob {
        position: position.into(),
        estimated_start: Some(StartEstimate {
            time: ago(-600 * i64::from(position) - 30),
            basis: if position < 12 {
                EstimateBasis::Learned
            } else {
                EstimateBasis::Guess
            }
            .into(),
            ..Default::default()
        }),
        blocker: blocker(Reason::NotEnoughNodes(busy)),
        ..scheduled(job)
    }
}
