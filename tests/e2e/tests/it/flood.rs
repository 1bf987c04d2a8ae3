//! One client asks for far more than the schedulers can do; nobody else notices.

use std::fs::OpenOptions;
use std::future::Future;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};
use trainyard_builders::JobBuilder;
use trainyard_e2e::cluster::{Cluster, EXPERIMENT, Gate, JobFile, Timing, WORKSPACE, text};
use trainyard_e2e::wait_until;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::watch_service_client::WatchServiceClient;
use trainyard_proto::v1::{
    CreateJobRequest, GetJobRequest, Job, ListJobsRequest, StreamLogsRequest, WatchRequest,
};
use trainyard_runtime::rpc::overload;
use trainyard_runtime::tls::{Authority, Identity, Role, Server};

/// Small, so that a test can go over them.
const LIMITS: &str = "\n[limits]\nwrites = 64\nreads = 64\nlists = 8\nwatches = 32\nfiles = 16\n";
/// Calls of each kind that the greedy client makes at a time, to each scheduler.
const CALLERS: usize = 40;
/// How long it waits when it is told to come later: less than it is asked to.
const IMPATIENCE: Duration = Duration::from_millis(20);
const FLOOD_TIMEOUT: Duration = Duration::from_secs(120);

/// What the greedy client does.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Create,
    Read,
    List,
    Watch,
    Logs,
}

const KINDS: [Kind; 5] = [
    Kind::Create,
    Kind::Read,
    Kind::List,
    Kind::Watch,
    Kind::Logs,
];

#[derive(Default)]
struct Counts {
    served: [AtomicU64; KINDS.len()],
    refused: [AtomicU64; KINDS.len()],
    /// Refusals without a delay, or for another reason than load.
    odd: std::sync::Mutex<Vec<String>>,
}

impl Counts {
    fn all(counts: &[AtomicU64]) -> Vec<u64> {
        counts.iter().map(|c| c.load(Ordering::Relaxed)).collect()
    }
}

/// A client that never has enough, on a thread of its own.
struct Flood {
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Flood {
    fn start(cluster: &Cluster) -> Self {
        let authority = Authority::load(&cluster.install().join("authority")).unwrap();
        let greedy = authority.issue(&Role::Client("greedy".into())).unwrap();
        let servers: Vec<String> = cluster.members().iter().map(|m| m.1.to_string()).collect();
        let counts = Arc::new(Counts::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (for_thread, until) = (Arc::clone(&counts), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(flood(&greedy, &servers, &for_thread, &until));
        });
        Self {
            counts,
            stop,
            thread: Some(thread),
        }
    }

    /// Waits until every kind of call was refused as often as this since now.
    fn wait_refused(&self, times: u64) {
        let before = Counts::all(&self.counts.refused);
        wait_until("every kind of call is refused", FLOOD_TIMEOUT, || {
            let now = Counts::all(&self.counts.refused);
            let enough = now.iter().zip(&before).all(|(now, old)| now - old >= times);
            Ok(enough.then_some(()))
        })
        .unwrap_or_else(|error| {
            panic!(
                "{error}: served {:?}, refused {:?}",
                self.counts.served, self.counts.refused
            )
        });
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn flood(identity: &Identity, servers: &[String], counts: &Arc<Counts>, stop: &AtomicBool) {
    let mut callers = JoinSet::new();
    for server in servers {
        let channel = Endpoint::from_shared(format!("https://{server}"))
            .unwrap()
            .tls_config(identity.client_tls(Server::Member))
            .unwrap()
            .connect_lazy();
        for (index, kind) in KINDS.into_iter().enumerate() {
            for caller in 0..CALLERS {
                let (channel, counts) = (channel.clone(), Arc::clone(counts));
                let name = format!("flood-{}-{caller}", server.replace([':', '.'], "-"));
                callers.spawn(async move {
                    for number in 0..u64::MAX {
                        match call(kind, channel.clone(), format!("{name}-{number}")).await {
                            Ok(()) => counts.served[index].fetch_add(1, Ordering::Relaxed),
                            Err(status) => {
                                if status.code() == Code::ResourceExhausted
                                    && overload::delay(&status).is_none()
                                {
                                    counts.odd.lock().unwrap().push(status.to_string());
                                }
                                tokio::time::sleep(IMPATIENCE).await;
                                let refused = status.code() == Code::ResourceExhausted;
                                counts.refused[index].fetch_add(refused.into(), Ordering::Relaxed)
                            }
                        };
                    }
                });
            }
        }
    }
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(IMPATIENCE).await;
    }
    callers.shutdown().await;
}

/// One call; a stream is read for as long as it lasts.
async fn call(kind: Kind, channel: Channel, id: String) -> Result<(), Status> {
    let parent = format!("workspaces/{WORKSPACE}/experiments/{EXPERIMENT}");
    let running = format!("{parent}/jobs/running");
    let mut jobs = JobServiceClient::new(channel.clone());
    match kind {
        Kind::Create => {
            let spec = JobBuilder::new("true")
                .cluster("parked")
                .logs("$AZ_BATCHAI_JOB_TEMP")
                .spec();
            let request = CreateJobRequest {
                parent,
                job_id: id,
                job: Some(Job {
                    spec: Some(spec),
                    ..Job::default()
                }),
                ..CreateJobRequest::default()
            };
            jobs.create_job(request).await.map(drop)
        }
        Kind::Read => jobs
            .get_job(GetJobRequest { name: running })
            .await
            .map(drop),
        Kind::List => {
            let request = ListJobsRequest {
                parent,
                page_size: 1000,
                ..ListJobsRequest::default()
            };
            jobs.list_jobs(request).await.map(drop)
        }
        Kind::Watch => {
            let request = WatchRequest {
                start_revision: 1,
                ..WatchRequest::default()
            };
            drain(WatchServiceClient::new(channel).watch(request)).await
        }
        Kind::Logs => {
            let request = StreamLogsRequest {
                name: running,
                follow: true,
                ..StreamLogsRequest::default()
            };
            drain(jobs.stream_logs(request)).await
        }
    }
}

async fn drain<T>(
    stream: impl Future<Output = Result<Response<Streaming<T>>, Status>>,
) -> Result<(), Status> {
    let mut stream = stream.await?.into_inner();
    while stream.message().await?.is_some() {}
    Ok(())
}

/// What must not change: the sessions of the nodes, which end with their leader's term, and the
/// attempts of the job.
fn standing(cluster: &Cluster) -> Vec<String> {
    let mut facts: Vec<String> = ["node-1", "node-2"]
        .iter()
        .map(|name| {
            let node = cluster.show_node(name).unwrap();
            assert_eq!(text(&node, "/state"), "ready", "{node:#}");
            node["sessionEpoch"].to_string()
        })
        .collect();
    let job = cluster.show("running").unwrap();
    assert_eq!(text(&job, "/executionState"), "running", "{job:#}");
    facts.push(job["attempts"].as_array().map_or(0, Vec::len).to_string());
    facts
}

#[test]
fn a_greedy_client_disturbs_neither_other_clients_nor_the_cluster() {
    // Heartbeats as they are shipped.
    let timing = Timing {
        heartbeat_ms: 2_000,
        ..Timing::default()
    };
    let builder = Cluster::builder().schedulers(3).nodes(2).timing(timing);
    let mut cluster = builder.prepare().unwrap();
    for id in 1..=3 {
        let file = format!("members/{id}/scheduler.toml");
        let mut file = OpenOptions::new()
            .append(true)
            .open(cluster.install().join(file))
            .unwrap();
        file.write_all(LIMITS.as_bytes()).unwrap();
        cluster.scheduler(id).daemon.start().unwrap();
    }
    // A session that begins before the feature level has risen ends at its first heartbeat.
    cluster.wait_feature_level().unwrap();
    for node in ["node-1", "node-2"] {
        cluster.node(node).daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster.open_workspace(2).unwrap();
    let parked = [
        "cluster", "create", "-w", WORKSPACE, "-n", "parked", "-t", "0",
    ];
    cluster.command(parked).unwrap();
    let gate = Gate::new(&cluster.open_folder("open").unwrap(), "gate").unwrap();
    let running = format!("echo begun; {}; exit 7", gate.wait_command());
    cluster
        .submit("running", &JobFile::custom(&running))
        .unwrap();
    cluster
        .wait_job("running", "runs", |job| {
            text(job, "/executionState") == "running"
        })
        .unwrap();
    let before = standing(&cluster);

    let flood = Flood::start(&cluster);
    flood.wait_refused(50);
    // Another client does all that the greedy one does.
    cluster
        .submit("modest", &JobFile::custom("echo modest"))
        .unwrap();
    assert_eq!(cluster.wait("modest").unwrap(), 0);
    assert_eq!(cluster.log("modest", "stdout.txt").unwrap(), "modest\n");
    assert!(cluster.job_names().unwrap().contains(&"modest".to_owned()));
    flood.wait_refused(50);
    assert_eq!(standing(&cluster), before);
    let served = Counts::all(&flood.counts.served);
    assert!(
        served[..3].iter().all(|n| *n > 0),
        "it gets its share: {served:?}"
    );
    assert_eq!(*flood.counts.odd.lock().unwrap(), Vec::<String>::new());
    drop(flood);

    gate.open().unwrap();
    assert_eq!(cluster.wait("running").unwrap(), 7);
}
