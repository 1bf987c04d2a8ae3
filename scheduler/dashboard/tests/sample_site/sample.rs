//! A made-up cluster: a thousand nodes, ten thousand jobs, and users whose names and texts try to
//! be markup.

use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::*;

use crate::cluster::{ago, array, job, node, now, odd_jobs};
use crate::grpc::{Answer, Schedulers, many, one};
use crate::{people, places};

/// A call that changes something: user, method, message.
pub type Change = (String, String, Vec<u8>);

/// A fake scheduler with sample data.
pub struct Sample {
    nodes: Vec<Node>,
    jobs: Vec<Job>,
    changes: mpsc::UnboundedSender<Change>,
}

impl Sample {
    /// Also returns a receiver of the calls that change something.
    pub fn new() -> (Self, mpsc::UnboundedReceiver<Change>) {
        let mut jobs: Vec<Job> = (0..9_000).map(job).collect();
        let nodes = (0..1_000)
            .map(|number| node(number, &jobs[40..540]))
            .collect();
        jobs.extend(array());
        jobs.extend(odd_jobs());
        jobs.sort_by_key(|job| {
            let created = job.creation_time.unwrap();
            std::cmp::Reverse((created.seconds, created.nanos))
        });
        let (changes, receiver) = mpsc::unbounded_channel();
        let sample = Self {
            nodes,
            jobs,
            changes,
        };
        (sample, receiver)
    }

    fn list(&self, request: &ListJobsRequest) -> ListJobsResponse {
        let from: usize = request.page_token.parse().unwrap_or(0);
        let size = usize::try_from(request.page_size).unwrap().clamp(1, 1_000);
        let matches = |job: &&Job| {
            request
                .filter
                .split(" AND ")
                .all(|term| term.is_empty() || holds(term, job))
        };
        let mut found: Vec<&Job> = self.jobs.iter().filter(matches).collect();
        if !request.order_by.ends_with("desc") {
            found.reverse();
        }
        ListJobsResponse {
            jobs: found
                .iter()
                .skip(from)
                .take(size)
                .map(|job| (*job).clone())
                .collect(),
            next_page_token: if from + size < found.len() {
                (from + size).to_string()
            } else {
                String::new()
            },
            revision: 1,
        }
    }
}

/// The few filters that the pages use.
fn holds(term: &str, job: &Job) -> bool {
    let mut words = term.splitn(3, ' ');
    let (field, operator, value) = (
        words.next().unwrap(),
        words.next().unwrap(),
        words.next().unwrap(),
    );
    let value = value.trim_matches(['"', '\'']);
    let state = job
        .execution_state()
        .as_str_name()
        .trim_start_matches("EXECUTION_STATE_")
        .to_lowercase();
    match (field, operator) {
        ("state", "=") => state == value,
        ("state", "!=") => state != value,
        ("array", "=") => job.array.as_ref().is_some_and(|array| array.uid == value),
        ("user", "=") => job.user == value,
        ("name", ":") => job.name.contains(value),
        ("cluster", "=") => value.ends_with("h100"),
        ("creation_time", "<") => {
            let (own, other) = (
                job.creation_time.unwrap(),
                trainyard_shared::text::time::parse(value).unwrap(),
            );
            (own.seconds, own.nanos) < (other.seconds, other.nanos)
        }
        _ => panic!("{term}"),
    }
}

fn read<M: Message + Default>(request: &[u8]) -> M {
    M::decode(request).unwrap()
}

/// Why a job waits: what the pages count, the schedulers' sentence, and what helps.
fn reason(job: &str) -> (Reason, &'static str, &'static str) {
    match job.bytes().last().unwrap_or_default() % 5 {
        0 => (
            Reason::OverQuota(OverQuota {
                quota: "workspaces/vision".into(),
                limit_name: "gpus".into(),
                wanted: 16.0,
                used: 2_590.0,
                limit: 2_600.0,
                ..OverQuota::default()
            }),
            "workspaces/vision may use 2,600 GPUs at a time and uses 2,590; it starts when jobs of the workspace end",
            "it starts when jobs of the workspace end",
        ),
        1 => (
            Reason::LargerThanCluster(LargerThanCluster {
                wanted: 2_000,
                target: 1_004,
            }),
            "it wants 2,000 nodes, and its cluster may have 1,004; ask for fewer nodes, or scale the cluster",
            "ask for fewer nodes, or scale the cluster",
        ),
        _ => (
            Reason::NotEnoughNodes(NotEnoughNodes {
                wanted: 2,
                busy: 3,
                ..NotEnoughNodes::default()
            }),
            "it wants 2 nodes: 0 free, 3 busy; it starts when running jobs end",
            "it starts when running jobs end",
        ),
    }
}

/// A job's log, with a learning curve that depends on its name.
fn log(job: &str) -> Vec<u8> {
    let own = job.bytes().map(f64::from).sum::<f64>() % 17.0 / 10.0;
    let mut text = String::from("\x1b[1mTrainyard\x1b[0m starts 16 ranks\r\n");
    for epoch in 1..=40 {
        for step in [10, 55, 100] {
            let done = "█".repeat(step / 5);
            text.push_str(&format!(
                "\rEpoch {epoch}: {step:3}%|{done:<20}| {step}/100 [00:0{}<00:00, 12.1it/s]",
                step / 12
            ));
        }
        text.push_str(&format!("\n\x1b[32mINFO\x1b[0m epoch {epoch}/90 \x1b[36mlr\x1b[0m 0.1\nepoch={epoch} loss={:.4} accuracy={:.1}%\n", 2.3 / f64::from(epoch).powf(0.3 + own / 2.0) + own / 20.0 * f64::from(epoch % 3), 95.0 - 80.0 / f64::from(epoch)));
    }
    text.push_str("\x1b[33mWARNING\x1b[0m <b>not markup</b>\n\x1b[1;31mERROR\x1b[0m \x1b[38;2;255;120;0mloss is large\x1b[0m\n");
    text.into_bytes()
}

impl Schedulers for Sample {
    fn call(&self, user: &str, path: &str, request: &[u8]) -> Answer {
        let verb = path.rsplit('/').next().unwrap();
        let is_change = people::is_change(verb);
        if let Some(answer) = people::instead(user, verb) {
            return answer;
        }
        if let Some(answer) = crate::job_files::instead(path, request) {
            return answer;
        }
        if is_change {
            let change = (user.to_owned(), verb.to_owned(), request.to_vec());
            self.changes.send(change).unwrap();
        }
        if let Some(answer) = crate::search::answer(&self.jobs, user, path, request) {
            return answer;
        }
        if let Some(answer) = crate::summaries::answer(&self.jobs, path, request) {
            return answer;
        }
        let no = |name: &str| Err(Status::not_found(format!("{name} does not exist")));
        match path {
            "NodeService/ListNodes" => one(&ListNodesResponse {
                nodes: self.nodes.clone(),
                ..ListNodesResponse::default()
            }),
            "NodeService/GetNode"
            | "NodeService/ReserveNode"
            | "NodeService/UnreserveNode"
            | "NodeService/RetryNode" => {
                let name = read::<GetNodeRequest>(request).name;
                match self.nodes.iter().find(|node| node.name == name) {
                    Some(node) => one(node),
                    None => no(&name),
                }
            }
            "NodeService/ListNodeMetrics" => {
                let job = read::<ListNodeMetricsRequest>(request).job;
                let busy = |index: u32| {
                    70 + (u32::try_from(now() % 1_000).unwrap() * (index + 3) * 7) % 30
                };
                let gpus = (0..4).map(|index| GpuMetrics {
                    index,
                    busy_percent: busy(index),
                    memory_bytes: 61 << 30,
                    total_memory_bytes: 80 << 30,
                    job: job.clone(),
                    ..GpuMetrics::default()
                });
                let node = NodeMetrics {
                    node: "nodes/gpu0080".into(),
                    gpus: gpus.collect(),
                    ..NodeMetrics::default()
                };
                one(&ListNodeMetricsResponse { nodes: vec![node] })
            }
            "JobService/ListJobs" => one(&self.list(&read(request))),
            "JobService/ChangeJobs" => {
                let jobs = read::<ChangeJobsRequest>(request).names;
                one(&ChangeJobsResponse {
                    changed: jobs.len() as u64,
                    jobs,
                    ..ChangeJobsResponse::default()
                })
            }
            "AccessService/EndSession" => one(&()),
            "JobService/GetJob" => {
                let name = read::<GetJobRequest>(request).name;
                match self.jobs.iter().find(|job| job.name == name) {
                    Some(job) => one(job),
                    None => no(&name),
                }
            }
            "JobService/ExplainJob" => {
                let job = read::<ExplainJobRequest>(request).name;
                let known = self.jobs.iter().find(|known| known.name == job).unwrap();
                let waits = known.execution_state() == ExecutionState::Queued;
                let (reason, summary, remedy) = reason(&job);
                let behind = Reason::BehindOthers(BehindOthers {
                    jobs: 4,
                    ..BehindOthers::default()
                });
                let blocker = |reason: Reason, remedy: &str| Blocker {
                    reason: Some(reason),
                    remedy: remedy.into(),
                };
                let blockers = vec![
                    blocker(reason, remedy),
                    blocker(behind, "it starts when those before it have started"),
                ];
                one(&JobExplanation {
                    job,
                    execution_state: known.execution_state,
                    queue_position: if waits { 3 } else { 0 },
                    queue_length: 40,
                    blockers: if waits { blockers } else { Vec::new() },
                    summary: if waits {
                        summary
                    } else {
                        "it runs on 2 nodes of row1/rack3"
                    }
                    .into(),
                    estimated_start: waits.then(|| StartEstimate {
                        time: ago(-1_500),
                        basis: EstimateBasis::Learned.into(),
                        ..StartEstimate::default()
                    }),
                    ..JobExplanation::default()
                })
            }
            "JobService/ListJobFiles" => {
                let file = |name: &str, size_bytes| FileInfo {
                    name: name.into(),
                    size_bytes,
                    ..FileInfo::default()
                };
                one(&ListJobFilesResponse {
                    files: vec![
                        file("execution.log", 940),
                        file("stderr.txt", 0),
                        file(
                            "stdout.txt",
                            log(&read::<ListJobFilesRequest>(request).name).len() as u64,
                        ),
                    ],
                    ..Default::default()
                })
            }
            "JobService/StreamLogs" => {
                let request: StreamLogsRequest = read(request);
                let log = log(&request.name);
                let from = usize::try_from(request.offset).unwrap().min(log.len());
                let pieces = log[from..].chunks(1_000).enumerate().map(|(place, piece)| {
                    StreamLogsResponse {
                        offset: (from + place * 1_000) as u64,
                        data: piece.to_vec().into(),
                        ..StreamLogsResponse::default()
                    }
                });
                many(
                    pieces.map(|piece| piece.encode_to_vec()).collect(),
                    request.follow,
                )
            }
            "JobService/CreateJob" => {
                let request: CreateJobRequest = read(request);
                if request.job_id == "taken" {
                    return Err(Status::already_exists(
                        "workspaces/vision/experiments/resnet/jobs/taken exists already",
                    ));
                }
                one(&Job {
                    name: format!("{}/jobs/{}", request.parent, request.job_id),
                    ..Job::default()
                })
            }
            "JobService/CreateJobArray" => one(&CreateJobArrayResponse {
                uid: "sweep-1".into(),
                ..CreateJobArrayResponse::default()
            }),
            "ClusterService/ListClusters" => one(&ListClustersResponse {
                clusters: places::clusters(),
                ..ListClustersResponse::default()
            }),
            "ClusterService/GetCluster" => {
                let name = read::<GetClusterRequest>(request).name;
                match places::clusters()
                    .iter()
                    .find(|cluster| cluster.name == name)
                {
                    Some(cluster) => one(cluster),
                    None => no(&name),
                }
            }
            "ClusterService/GetClusterQueue" => {
                let queued = self
                    .jobs
                    .iter()
                    .filter(|job| job.execution_state() == ExecutionState::Queued)
                    .take(20);
                let jobs = (1..).zip(queued).map(|(position, job)| QueuedJob {
                    job: job.name.clone(),
                    position,
                    estimated_start: Some(StartEstimate {
                        time: ago(-300 * i64::try_from(position).unwrap()),
                        ..StartEstimate::default()
                    }),
                });
                one(&ClusterQueue {
                    jobs: jobs.collect(),
                    length: 732,
                })
            }
            "WorkspaceService/ListWorkspaces" => {
                let workspace = Workspace {
                    name: "workspaces/vision".into(),
                    ..Workspace::default()
                };
                one(&ListWorkspacesResponse {
                    workspaces: vec![workspace],
                    ..ListWorkspacesResponse::default()
                })
            }
            "ExperimentService/ListExperiments" => {
                let experiments = ["resnet", "sweeps"].map(|id| Experiment {
                    name: format!("workspaces/vision/experiments/{id}"),
                    ..Experiment::default()
                });
                one(&ListExperimentsResponse {
                    experiments: experiments.into(),
                    ..ListExperimentsResponse::default()
                })
            }
            "FileServerService/ListFileServers" => one(&ListFileServersResponse {
                file_servers: places::file_servers(),
                ..ListFileServersResponse::default()
            }),
            "UsageService/ListUsages" => one(&ListUsagesResponse {
                usages: places::usages(),
            }),
            "UsageService/ReportUsage" => one(&places::report(
                read::<ReportUsageRequest>(request).group_by(),
            )),
            "MemberService/ListMembers" => one(&places::members()),
            "WatchService/Watch" => {
                let request: WatchRequest = read(request);
                let progress = WatchEvent {
                    revision: 900,
                    r#type: WatchEventType::Progress.into(),
                    ..WatchEvent::default()
                };
                many(vec![progress.encode_to_vec()], !request.until_now)
            }
            other => Err(Status::unimplemented(other.to_owned())),
        }
    }
}
