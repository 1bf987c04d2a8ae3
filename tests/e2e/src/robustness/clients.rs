//! Clients that write and read until they are stopped, and record every response.
//!
//! Creators and readers are ordinary clients that retry requests. Writers retry half of the time.
//! Otherwise they send one request to one scheduler, so that its response is recorded unchanged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fastrand::Rng;
use tonic::{Response, Status};
use trainyard_history::records::{Answer, Op};
use trainyard_runtime::client::{Client, ClientConfig, new_request_id};

use super::call::{ask, never_tried, refusal};
use super::judge::{Seen, keep};
use crate::cluster::{EXPERIMENT, WORKSPACE};
use crate::error::{Context, Result};
use crate::process::wait_until;

/// How long an ordinary client keeps trying.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a writer waits for one answer.
const ONE_ANSWER: Duration = Duration::from_secs(2);
/// After a call without an answer: those stay possible for ever, and each makes the history harder
/// to judge.
const PAUSE: Duration = Duration::from_millis(100);
/// How long it may take until everybody is served again.
const SERVED_TIMEOUT: Duration = Duration::from_secs(240);
/// Answers that everybody must have got to count as served.
const SERVED: u64 = 3;

/// What a client does.
#[derive(Debug, Clone, Copy)]
enum Role {
    /// Makes one job after another.
    Creator,
    /// Reads what others write.
    Reader,
    /// Changes a workspace, mostly only the version that it has read.
    Writer,
    /// Makes and deletes one workspace.
    Flicker,
}

const ROLES: [Role; 9] = [
    Role::Creator,
    Role::Creator,
    Role::Reader,
    Role::Reader,
    Role::Writer,
    Role::Writer,
    Role::Writer,
    Role::Flicker,
    Role::Flicker,
];

/// Workspaces that writers change. They must be there from the start.
pub(super) const REGISTERS: [&str; 2] = ["workspaces/register-1", "workspaces/register-2"];
/// The workspace that comes and goes.
pub(super) const FLICKERING: &str = "workspaces/flickering";

/// A job of a creator.
fn job(creator: usize, number: u64) -> String {
    format!("workspaces/{WORKSPACE}/experiments/{EXPERIMENT}/jobs/job-{creator}-{number}")
}

/// Records calls.
pub(super) struct Recorder {
    history: Mutex<Seen>,
    /// Jobs that each creator began to make.
    jobs: Vec<AtomicU64>,
    /// Answers that each client got.
    served: Vec<AtomicU64>,
    stop: AtomicBool,
    stale: bool,
}

impl Recorder {
    /// With `stale`, clients believe what any member tells them.
    pub(super) fn new(stale: bool) -> Self {
        let zeros = || ROLES.iter().map(|_| AtomicU64::new(0)).collect();
        Self {
            history: Mutex::default(),
            jobs: zeros(),
            served: zeros(),
            stop: AtomicBool::new(false),
            stale,
        }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, Seen> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a call that the client repeats until it has an answer.
    pub(super) async fn repeat(&self, number: u64, client: &Client, op: Op) -> Option<Answer> {
        let call = self.history().invoke(number, op.clone());
        let request_id = new_request_id();
        let asking = |channel| ask(channel, op.clone(), request_id.clone(), self.stale);
        let result = match op {
            Op::Update { .. } => client.update(asking).await,
            Op::Create { .. } | Op::Read { .. } | Op::Delete { .. } => client.unary(asking).await,
        };
        let answer = match result {
            Ok(answer) => Some(answer),
            Err(status) => refusal(&status),
        };
        match &answer {
            Some(answer) => self.history().answer(call, answer.clone()),
            // An earlier attempt may have had its effect, whatever the last one said.
            None => self.history().unknown(call),
        }
        answer
    }

    /// Makes a call once.
    async fn once(&self, number: u64, client: &Client, op: Op) -> Option<Answer> {
        let call = self.history().invoke(number, op.clone());
        let mut sent = false;
        // To the client every end is an answer, so that it repeats nothing.
        let result = client.unary(|channel| {
            sent = true;
            let asked = tokio::time::timeout(
                ONE_ANSWER,
                ask(channel, op.clone(), String::new(), self.stale),
            );
            async move { Ok(Response::new(asked.await)) }
        });
        let result = match result.await {
            Ok(Ok(result)) => result.map(Response::into_inner),
            Ok(Err(_)) => Err(Status::deadline_exceeded("no answer")),
            Err(status) => Err(status),
        };
        let answer = match result {
            Ok(answer) => Some(answer),
            Err(status) => {
                let answer = refusal(&status);
                if answer.is_none() && (!sent || never_tried(&status)) {
                    self.history().failed(call);
                    return None;
                }
                answer
            }
        };
        match &answer {
            Some(answer) => self.history().answer(call, answer.clone()),
            None => self.history().unknown(call),
        }
        answer
    }

    /// Waits until every client has got new answers.
    pub(super) fn wait_served(&self) -> Result<()> {
        let counts = || {
            self.served
                .iter()
                .map(|count| count.load(Ordering::Relaxed))
        };
        let before: Vec<_> = counts().collect();
        let unserved = || -> Vec<_> {
            let pairs = counts().zip(&before).zip(ROLES).enumerate();
            let unserved = pairs.filter(|(_, ((now, before), _))| *now < *before + SERVED);
            unserved.map(|(number, (_, role))| (number, role)).collect()
        };
        let waited = wait_until("every client is served", SERVED_TIMEOUT, || {
            Ok(unserved().is_empty().then_some(()))
        });
        waited.map_err(|error| {
            let problem = format!("{error}; without answers: {:?}", unserved());
            keep(&self.history(), &problem)
        })
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Every job that anybody tried to make.
    pub(super) fn all_jobs(&self) -> Vec<String> {
        let counts = self.jobs.iter().map(|count| count.load(Ordering::Relaxed));
        let each = counts.enumerate();
        each.flat_map(|(creator, count)| (0..count).map(move |number| job(creator, number)))
            .collect()
    }
}

/// One client at work.
struct Worker {
    number: usize,
    recorder: Arc<Recorder>,
    /// Knows all members.
    client: Client,
    /// Each knows one member.
    direct: Vec<Client>,
    rng: Rng,
}

/// Starts all clients. The runtime must be in the cluster's network.
pub(super) fn start(
    runtime: &tokio::runtime::Runtime,
    recorder: &Arc<Recorder>,
    config: &ClientConfig,
    seed: u64,
) -> Result<Vec<tokio::task::JoinHandle<()>>> {
    let client = |servers: &[String], timeout| {
        let config = ClientConfig {
            servers: servers.to_vec(),
            timeout,
            ..config.clone()
        };
        Client::new(config).cannot("make a client")
    };
    let mut tasks = Vec::new();
    for (number, role) in ROLES.into_iter().enumerate() {
        let direct = config
            .servers
            .iter()
            .map(|server| client(std::slice::from_ref(server), ONE_ANSWER));
        let worker = Worker {
            number,
            recorder: Arc::clone(recorder),
            client: client(&config.servers, PATIENCE)?,
            direct: direct.collect::<Result<_>>()?,
            rng: Rng::with_seed(seed.wrapping_add(number as u64)),
        };
        tasks.push(runtime.spawn(worker.work(role)));
    }
    Ok(tasks)
}

impl Worker {
    async fn work(mut self, role: Role) {
        let mut writes = 0;
        while !self.recorder.stop.load(Ordering::Relaxed) {
            writes += 1;
            let value = format!("{}.{writes}", self.number);
            let answer = match role {
                Role::Creator => self.create(value).await,
                Role::Reader => self.read().await,
                Role::Writer => self.write(value).await,
                Role::Flicker => self.flicker(value).await,
            };
            match answer {
                Some(_) => {
                    self.recorder.served[self.number].fetch_add(1, Ordering::Relaxed);
                }
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    async fn repeat(&self, op: Op) -> Option<Answer> {
        self.recorder
            .repeat(self.number as u64, &self.client, op)
            .await
    }

    async fn once(&mut self, op: Op) -> Option<Answer> {
        let member = self.rng.usize(..self.direct.len());
        self.recorder
            .once(self.number as u64, &self.direct[member], op)
            .await
    }

    async fn create(&self, value: String) -> Option<Answer> {
        let number = self.recorder.jobs[self.number].fetch_add(1, Ordering::Relaxed);
        let name = job(self.number, number);
        self.repeat(Op::Create { name, value }).await
    }

    async fn read(&mut self) -> Option<Answer> {
        let creator = self.rng.usize(..2);
        let jobs = self.recorder.jobs[creator].load(Ordering::Relaxed);
        let name = match self.rng.u8(..4) {
            0 => FLICKERING.to_owned(),
            1 => self.register(),
            // One of the last, which may be on its way just now.
            _ => job(creator, jobs.saturating_sub(self.rng.u64(0..4))),
        };
        self.repeat(Op::Read { name }).await
    }

    fn register(&mut self) -> String {
        REGISTERS[self.rng.usize(..REGISTERS.len())].to_owned()
    }

    async fn write(&mut self, value: String) -> Option<Answer> {
        let name = self.register();
        let mut etag = None;
        if self.rng.u8(..4) > 0 {
            let Answer::Is { etag: current, .. } =
                self.once(Op::Read { name: name.clone() }).await?
            else {
                return None;
            };
            etag = Some(current);
        }
        let op = Op::Update { name, value, etag };
        if self.rng.bool() {
            self.once(op).await
        } else {
            self.repeat(op).await
        }
    }

    async fn flicker(&mut self, value: String) -> Option<Answer> {
        let name = FLICKERING.to_owned();
        let op = if self.rng.bool() {
            Op::Create { name, value }
        } else {
            Op::Delete { name }
        };
        self.once(op).await
    }
}
