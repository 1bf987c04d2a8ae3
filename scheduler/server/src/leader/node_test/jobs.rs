//! Runs one job of a node test: waits for its nodes, starts it, reads its output and deletes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::Status;
use trainyard_core::node_tests::{EXPERIMENT, Obstacle};
use trainyard_proto::v1::{AttemptOutcome, Job, JobSpec, SchedulingPriority, StreamLogsRequest};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::stall;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::escape;
use trainyard_store::v1::{Delete, StartNodeTest, command::Kind};

use super::findings::Output;
use crate::agents::logs;
use crate::context::{Context, new_uid};
use crate::rpc::status;

/// Most jobs of one test that run at the same time.
const MAX_JOBS: usize = 128;
/// Most bytes that are read of one file.
const OUTPUT_MAX: usize = 2 << 20;
/// How long reading a file may take.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a busy node is checked again.
const PAUSE: Duration = Duration::from_millis(250);

/// What became of a job.
#[derive(Debug)]
pub(super) enum Ran {
    /// It could not start or was stopped, which says nothing about the node.
    Not(String),
    /// It finished.
    Finished {
        /// One for each stdout file.
        outputs: Vec<Output>,
        /// Why it failed.
        error: Option<String>,
        /// The indexes of its GPUs on its first node.
        gpus: Vec<u32>,
        hang: Hang,
    },
}

/// What hang detection concluded about a job.
#[derive(Debug)]
pub(super) enum Hang {
    Unnoticed,
    /// The job was reported as stalled, with this evidence.
    Suspected(String),
    /// The job was stopped.
    Proven {
        odd_ranks: String,
    },
}

impl Hang {
    fn of(job: &Job) -> Option<Self> {
        let attempt = job.attempts.last()?;
        let Some(error) = attempt
            .errors
            .iter()
            .find(|error| error.code == ErrorCode::JobStalled)
        else {
            return Some(Self::Suspected(stall::describe(attempt.stall.as_ref()?)));
        };
        let ranks = error
            .details
            .iter()
            .find(|detail| detail.name == "oddRanks");
        Some(Self::Proven {
            odd_ranks: ranks.map(|detail| detail.value.clone()).unwrap_or_default(),
        })
    }
}

/// The jobs of one test. When this is dropped, the leader's loop deletes those that are left.
#[derive(Debug)]
pub(super) struct Jobs {
    pub(super) context: Arc<Context>,
    /// The start of the resource names of the jobs.
    pub(super) prefix: String,
    pub(super) automatic: bool,
    wait: Duration,
    started: AtomicU32,
    slots: Semaphore,
}

impl Drop for Jobs {
    fn drop(&mut self) {
        let changes = &self.context.changes;
        changes
            .running_tests
            .send_if_modified(|all| all.remove(&self.prefix));
        changes.node_tests.notify_one();
    }
}

impl Jobs {
    pub(super) fn new(context: Arc<Context>, automatic: bool, wait: Duration) -> Self {
        let id: String = new_uid().chars().take(8).collect();
        let prefix = format!("{EXPERIMENT}/jobs/{id}-");
        context
            .changes
            .running_tests
            .send_if_modified(|all| all.insert(prefix.clone()));
        Self {
            context,
            prefix,
            automatic,
            wait,
            started: AtomicU32::new(0),
            slots: Semaphore::new(MAX_JOBS),
        }
    }

    /// Waits until a job can start on all of the nodes, or tells why it cannot.
    pub(super) async fn wait_for(&self, nodes: &[String], deadline: Instant) -> Result<(), String> {
        loop {
            let Some((node, obstacle)) = self.obstacle(nodes) else {
                return Ok(());
            };
            if obstacle == Obstacle::Offline || Instant::now() >= deadline {
                let advice = match obstacle {
                    Obstacle::Busy => {
                        "; drain it, and test it when it is idle or with a longer --wait"
                    }
                    _ => "",
                };
                return Err(format!(
                    "{} {}{advice}",
                    last_segment(node),
                    obstacle.describe()
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether the node's agent is lost or silent.
    pub(super) fn is_unreachable(&self, node: &String) -> bool {
        let obstacle = self.obstacle(std::slice::from_ref(node));
        matches!(obstacle, Some((_, Obstacle::Offline | Obstacle::Silent)))
    }

    fn obstacle<'a>(&self, nodes: &'a [String]) -> Option<(&'a str, Obstacle)> {
        let leadership = self.context.leadership.borrow().clone();
        let (state, now) = (self.context.state(), self.context.clock.now());
        let found = nodes.iter().find_map(|node| {
            let obstacle = state.test_obstacle(node, self.automatic, &now)?;
            Some((node.as_str(), obstacle))
        });
        // Checked last, because it visits all nodes, and each busy node is checked several times a
        // second.
        found.or_else(|| {
            let silent = leadership?.unresponsive(&state);
            let node = nodes.iter().find(|node| silent.contains(*node))?;
            Some((node.as_str(), Obstacle::Silent))
        })
    }

    /// When waiting for a busy node ends, if it starts now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.wait
    }

    /// Runs a job on these nodes. An error means that the whole test cannot continue.
    pub(super) async fn run(
        &self,
        kind: &str,
        nodes: &[String],
        mut spec: JobSpec,
    ) -> Result<Ran, Status> {
        let _slot = self.slots.acquire().await;
        let name = format!(
            "{}{}-{kind}",
            self.prefix,
            self.started.fetch_add(1, Ordering::Relaxed)
        );
        let files = match spec.custom_mpi_settings {
            Some(_) => vec!["stdout.txt".to_owned()],
            None => (0..nodes.len())
                .map(|rank| format!("stdout-{rank}.txt"))
                .collect(),
        };
        if self.automatic {
            spec.set_scheduling_priority(SchedulingPriority::Low);
        }
        let command = StartNodeTest {
            id: last_segment(&name).to_owned(),
            uid: new_uid(),
            spec: Some(spec),
            nodes: nodes.to_vec(),
        };
        if let Some(why) = self.start(command).await? {
            return Ok(Ran::Not(why));
        }
        let (job, hang) = self.finished(&name).await?;
        let stopped = || Ran::Not("the test's job was stopped; test the node again".to_owned());
        let Some(attempt) = job.as_ref().and_then(|job| job.attempts.last()) else {
            return Ok(stopped());
        };
        let mut error = attempt
            .errors
            .first()
            .map(|it| escape::bounded(&it.message, 500));
        let is_late = attempt
            .errors
            .first()
            .is_some_and(|it| it.code == "JobWallClockTimeExceeded");
        if is_late {
            error = Some("it did not finish within its time limit".to_owned());
        }
        let ran = if !is_late
            && matches!(
                attempt.outcome(),
                AttemptOutcome::Terminated | AttemptOutcome::Preempted
            ) {
            stopped()
        } else {
            let mut outputs = Vec::new();
            for file in files {
                let text = tokio::time::timeout(READ_TIMEOUT, self.read(&name, file)).await;
                match text.unwrap_or_else(|_| Err(status::deadline_exceeded())) {
                    Ok(text) => outputs.push(Output::parse(&text)),
                    Err(why) => drop(
                        error
                            .get_or_insert(format!("its output cannot be read: {}", why.message())),
                    ),
                }
            }
            let gpus = attempt.nodes.first().map(|node| node.gpus.clone());
            Ran::Finished {
                outputs,
                error,
                gpus: gpus.unwrap_or_default(),
                hang,
            }
        };
        // If this fails, the leader's loop deletes the job.
        let _ = self
            .context
            .propose(Kind::DeleteJob(Delete {
                name,
                ..Delete::default()
            }))
            .await;
        Ok(ran)
    }

    /// `Some`: why the job has not started.
    async fn start(&self, command: StartNodeTest) -> Result<Option<String>, Status> {
        let (context, deadline) = (&self.context, self.deadline());
        loop {
            if let Err(why) = self.wait_for(&command.nodes, deadline).await {
                return Ok(Some(why));
            }
            let decided = context.decide(Kind::StartNodeTest(command.clone())).await;
            match decided.map_err(|error| context.proposal_status(&error))? {
                Ok(_) => return Ok(None),
                Err(refusal) if !command.nodes.contains(&refusal.resource) => {
                    return Err(status::refusal(&refusal));
                }
                Err(refusal) if Instant::now() >= deadline => return Ok(Some(refusal.to_string())),
                // Another job took the node first.
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// The job when it has finished; `None` if it was deleted.
    async fn finished(&self, name: &str) -> Result<(Option<Job>, Hang), Status> {
        let mut hang = Hang::Unnoticed;
        let mut changes = self.context.changes.job(name)?;
        loop {
            let job = self.context.job(name);
            hang = job.as_ref().and_then(Hang::of).unwrap_or(hang);
            if job.as_ref().is_none_or(has_ended) {
                return Ok((job, hang));
            }
            changes.changed().await;
        }
    }

    async fn read(&self, name: &str, file: String) -> Result<String, Status> {
        let request = StreamLogsRequest {
            name: name.to_owned(),
            file,
            ..StreamLogsRequest::default()
        };
        let mut chunks = logs::stream(Arc::clone(&self.context), &request)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.next().await.filter(|_| bytes.len() < OUTPUT_MAX) {
            bytes.extend_from_slice(&chunk?.data);
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}
