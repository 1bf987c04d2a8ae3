//! `agents`: the load that thousands of agents put on the leader, and how fast they reconnect after
//! the leader is killed.
//!
//! Each agent is the production session (`trainyard_agent::session`) with its own certificate and
//! connection, but without processes or a disk. So the scheduler's load and the search for the next
//! leader are both real.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use trainyard_agent::layout::AttemptKey;
use trainyard_agent::observed::{AttemptFiles, ObservedState};
use trainyard_agent::os::clock;
use trainyard_agent::session::keeper::Keeper;
use trainyard_agent::session::lease::{Lease, LeaseFile};
use trainyard_agent::session::{self, TermFile};
use trainyard_agent::supervisor::Event;
use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, AttemptNodeStatus, Gpu, Hello, Inventory, Node, NodeState,
    ObservedAttempt,
};
use trainyard_runtime::tls::{Authority, Identity, Live, Role};

use crate::calls;
use crate::error::{BenchError, Context, Result};
use crate::rig::{Rig, RigArgs};
use crate::stats::{Samples, round};
use crate::usage::{CpuMeter, resident_mib};

/// A file system in memory: ten thousand nodes have ten thousand disks, and must not share the
/// schedulers'.
const MEMORY: &str = "/dev/shm";
/// Agents that start in one second, as hosts of a site do when power is back.
const STARTS_PER_SECOND: u32 = 1_000;
/// How long all agents may take to connect.
const PATIENCE: Duration = Duration::from_secs(300);
/// How often the leases of the agents are looked at.
const LOOK: Duration = Duration::from_millis(250);
/// After which connections and logs have settled.
const SETTLE: Duration = Duration::from_secs(5);
/// GPUs of each host.
const GPUS: u32 = 8;
/// Files beside the connections.
const OTHER_FILES: u64 = 200;

/// Flags of `agents`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AgentsArgs {
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    count: u32,
    /// How long to measure heartbeats, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &AgentsArgs) -> Result<Value> {
    allow_files(args.count)?;
    let mut rig = Rig::start(rig_args, 0, 0).await?;
    let leader = rig.leader().await?;
    let pid = rig.member_pids()?[leader];
    eprintln!("issuing {} certificates", args.count);
    let issuing = Instant::now();
    let identities = issue(&rig, args.count).await?;
    let issue_s = issuing.elapsed().as_secs_f64();

    let before_mib = resident_mib(pid)?;
    let starting = Instant::now();
    let mut agents = Agents::start(&rig, identities, GPUS).await?;
    agents.wait_until_connected(args.count, 0).await?;
    let connect_s = starting.elapsed().as_secs_f64();
    eprintln!("all are connected after {connect_s:.1} s; watching heartbeats");
    tokio::time::sleep(SETTLE).await;
    let rss_kib = (resident_mib(pid)? - before_mib) * 1024.0;
    let meter = CpuMeter::start(rig.member_pids()?)?;
    let beating = agents.counts();
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let cpu = meter.read()?;
    let dropped = agents.counts().closed - beating.closed;
    if rig.leader().await? != leader {
        return Err(BenchError::new(
            "the leader changed under the load, so the figures would describe a follower; lower --count",
        ));
    }

    eprintln!("killing the leader");
    let closed = agents.counts().closed + args.count;
    let killed = Instant::now();
    let killed_at = SystemTime::now();
    rig.members()[leader].kill()?;
    agents.wait_until_connected(args.count, closed).await?;
    let back: Samples = agents.welcomed_after(killed);
    let nodes = calls::nodes(&rig.client()?).await?;
    let lost = nodes.iter().filter(|node| was_lost(node, killed_at));
    Ok(json!({
        "agents": args.count,
        "rss_kib_per_agent": round(rss_kib / f64::from(args.count)),
        "cpu_percent": cpu.percent(leader),
        "follower_cpu_percent": cpu.highest_percent_but(leader),
        "agents_cpu_percent": cpu.own_percent(),
        "other_cpu_percent": cpu.other_percent(),
        "sessions_dropped": dropped,
        "connect_s": round(connect_s),
        "reconnect_s": round(back.max_ms() / 1e3),
        "reconnect_p50_s": round(back.percentile_ms(50) / 1e3),
        "nodes_lost": lost.count() + (args.count as usize).saturating_sub(nodes.len()),
        "nodes_fenced": agents.fenced.load(Ordering::Relaxed),
        "issue_s": round(issue_s),
        "seconds": args.seconds,
        "schedulers": rig_args.schedulers,
        "file_system": rig.file_system(),
    }))
}

/// Whether a node is lost, or was at any time since then.
fn was_lost(node: &Node, since: SystemTime) -> bool {
    let changed = node
        .state_transition_time
        .and_then(|time| SystemTime::try_from(time).ok());
    node.state() == NodeState::Lost || changed.is_none_or(|changed| changed > since)
}

/// Raises the limit of open files as far as so many agents need it.
pub(crate) fn allow_files(agents: u32) -> Result<()> {
    let files = u64::from(agents) + OTHER_FILES;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).cannot("read the limit of open files")?;
    if files > hard {
        return Err(BenchError::new(format!(
            "{files} open files are needed and {hard} are allowed: raise the limit (ulimit -Hn), or take fewer agents"
        )));
    }
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(files), hard)
        .cannot("raise the limit of open files")
}

fn name(number: u32) -> String {
    format!("agent-{number:05}")
}

/// A certificate for each agent, made by all CPUs.
pub(crate) async fn issue(rig: &Rig, count: u32) -> Result<Vec<Identity>> {
    let authority = Authority::load(&rig.path().join("installation/authority"))
        .cannot("load the authority of the installation")?;
    let authority = Arc::new(authority);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut parts = JoinSet::new();
    for first in 0..threads {
        let authority = Arc::clone(&authority);
        parts.spawn_blocking(move || {
            (0..count)
                .skip(first)
                .step_by(threads)
                .map(|number| authority.issue(&Role::Node(name(number))))
                .collect::<std::result::Result<Vec<_>, _>>()
        });
    }
    let mut identities = Vec::new();
    while let Some(part) = parts.join_next().await {
        identities.extend(
            part.cannot("wait for certificates")?
                .cannot("issue a certificate")?,
        );
    }
    Ok(identities)
}

/// How often sessions began and ended.
#[derive(Clone, Copy, Default)]
struct Counts {
    welcomed: u32,
    closed: u32,
}

/// Running agents. Dropping them ends their sessions.
pub(crate) struct Agents {
    _tasks: JoinSet<()>,
    _terms: TempDir,
    /// When each session began, and how many have ended.
    seen: watch::Receiver<(Vec<Instant>, u32)>,
    /// Agents whose lease has ever run out: real ones would have ended their tasks.
    fenced: Arc<AtomicUsize>,
    /// See [`Agents::finish_attempts`].
    finishes: Arc<AtomicBool>,
}

impl Agents {
    /// Agents of hosts with so many GPUs each.
    pub(crate) async fn start(rig: &Rig, identities: Vec<Identity>, gpus: u32) -> Result<Self> {
        let terms = tempfile::tempdir_in(MEMORY).cannot(format_args!("use {MEMORY}"))?;
        let lease_file = LeaseFile::open(&terms.path().join("lease")).cannot("make a file")?;
        let lease_file = Arc::new(lease_file);
        let (seen, watcher) = watch::channel((Vec::new(), 0));
        let seen = Arc::new(seen);
        let mut tasks = JoinSet::new();
        let mut leases = Vec::new();
        let finishes = Arc::new(AtomicBool::new(false));
        let mut pace = tokio::time::interval(Duration::from_secs(1) / STARTS_PER_SECOND);
        for identity in identities {
            let Role::Node(node) = identity.role() else {
                continue;
            };
            let (events, receiver) = mpsc::channel(4);
            let observed = ObservedState::default();
            tasks.spawn(count(
                receiver,
                Arc::clone(&seen),
                observed.clone(),
                Arc::clone(&finishes),
            ));
            let lease = Keeper::new(Lease::restored(0), Arc::clone(&lease_file));
            leases.push(lease.deadline());
            let context = session::Context {
                servers: rig.addresses().to_vec(),
                tls: Live::new(identity.clone()).cannot("use an identity")?,
                hello: watch::channel(hello(node, gpus)).1,
                observed,
                events,
                lease,
                term: TermFile::open(terms.path().join(node), identity.cluster_id())
                    .cannot("make a file")?,
                trusted: None,
                wants_call_back: false,
            };
            pace.tick().await;
            tasks.spawn(session::run(context));
        }
        let fenced = Arc::new(AtomicUsize::new(0));
        tasks.spawn(watch_leases(leases, Arc::clone(&fenced)));
        Ok(Self {
            _tasks: tasks,
            _terms: terms,
            seen: watcher,
            fenced,
            finishes,
        })
    }

    /// From now on, every attempt succeeds at once.
    pub(crate) fn finish_attempts(&self) {
        self.finishes.store(true, Ordering::Relaxed);
    }

    fn counts(&self) -> Counts {
        let seen = self.seen.borrow();
        Counts {
            welcomed: u32::try_from(seen.0.len()).unwrap_or(u32::MAX),
            closed: seen.1,
        }
    }

    /// Waits until `count` agents have a session, and at least `closed` sessions have ended.
    pub(crate) async fn wait_until_connected(&mut self, count: u32, closed: u32) -> Result<()> {
        let begun = Instant::now();
        loop {
            let now = self.counts();
            if now.closed >= closed && now.welcomed - now.closed >= count {
                return Ok(());
            }
            let left = PATIENCE.saturating_sub(begun.elapsed());
            if tokio::time::timeout(left, self.seen.changed())
                .await
                .is_err()
            {
                return Err(BenchError::new(format!(
                    "only {} of {count} agents have a session after {PATIENCE:?}",
                    now.welcomed - now.closed
                )));
            }
        }
    }

    /// From `since` to the begin of each later session.
    fn welcomed_after(&self, since: Instant) -> Samples {
        let seen = self.seen.borrow();
        let later = seen.0.iter().filter(|at| **at > since);
        later.map(|at| *at - since).collect()
    }
}

async fn count(
    mut events: mpsc::Receiver<Event>,
    seen: Arc<watch::Sender<(Vec<Instant>, u32)>>,
    observed: ObservedState,
    finishes: Arc<AtomicBool>,
) {
    while let Some(event) = events.recv().await {
        match event {
            Event::Welcomed => seen.send_modify(|seen| seen.0.push(Instant::now())),
            Event::Closed | Event::Leave => seen.send_modify(|seen| seen.1 += 1),
            Event::Desired(desired) if finishes.load(Ordering::Relaxed) => {
                finish(&observed, &desired.assignments);
            }
            Event::Desired(_) => {}
        }
    }
}

/// Reports each attempt as succeeded, and forgets those that the leader no longer lists.
fn finish(observed: &ObservedState, assignments: &[Assignment]) {
    for ObservedAttempt { uid, attempt, .. } in observed.attempts() {
        if assignments.iter().all(|assignment| assignment.uid != uid) {
            observed.remove(&AttemptKey { uid, attempt });
        }
    }
    for assignment in assignments {
        let attempt = ObservedAttempt {
            job: assignment.job.clone(),
            uid: assignment.uid.clone(),
            attempt: assignment.attempt,
            epoch: assignment.epoch,
            status: Some(AttemptNodeStatus {
                phase: AttemptNodePhase::Cleaned.into(),
                exit_code: Some(0),
                ..AttemptNodeStatus::default()
            }),
            ..Default::default()
        };
        observed.put(attempt, true, AttemptFiles::default());
    }
}

/// Counts the agents whose lease runs out, each once.
async fn watch_leases(mut leases: Vec<watch::Receiver<u64>>, fenced: Arc<AtomicUsize>) {
    loop {
        tokio::time::sleep(LOOK).await;
        let now = clock::boottime_ns();
        let before = leases.len();
        // One that has no lease yet has nothing to lose.
        leases.retain(|deadline| !(1..now).contains(&*deadline.borrow()));
        fenced.fetch_add(before - leases.len(), Ordering::Relaxed);
    }
}

/// What an agent of a host with so many GPUs says.
fn hello(node: &str, gpus: u32) -> Hello {
    let gpus = (0..gpus).map(|index| Gpu {
        index,
        uuid: format!("GPU-{node}-{index}"),
        model: "NVIDIA H100 80GB HBM3".to_owned(),
        ..Gpu::default()
    });
    Hello {
        node: node.to_owned(),
        inventory: Some(Inventory {
            address: "127.0.0.1".to_owned(),
            os: "Debian GNU/Linux 12 (bookworm)".to_owned(),
            kernel: "6.1.0-28-amd64".to_owned(),
            gpus: gpus.collect(),
            continues_jobs: true,
            ..Inventory::default()
        }),
        agent_address: "127.0.0.1:1".to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        boot_id: "boot".to_owned(),
        node_class: "bench".to_owned(),
        ..Hello::default()
    }
}
