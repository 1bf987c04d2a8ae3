//! A fake scheduler behind real TLS, for the tests of the client library and the command.
//!
//! It serves the jobs of one experiment, with their events and logs. It schedules nothing: each
//! test changes the jobs itself, and can make the scheduler misbehave with a [`Script`].

#![allow(clippy::unwrap_used)]

mod experiments;
mod jobs;
mod logs;
mod members;
mod script;
mod watch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use trainyard_grpc::experiment_service_server::ExperimentServiceServer;
use trainyard_grpc::job_service_server::JobServiceServer;
use trainyard_grpc::member_service_server::MemberServiceServer;
use trainyard_grpc::watch_service_server::WatchServiceServer;
use trainyard_proto::v1::{ExecutionState, Job, JobExplanation, WatchEventType};
use trainyard_runtime::client::{Client, ClientConfig};
use trainyard_runtime::tls::{Authority, Identity, Role};

pub use logs::Logs;
pub use script::Script;
use watch::Events;

/// The experiment of all jobs.
pub const EXPERIMENT: &str = "workspaces/w/experiments/e";

fn unimplemented<T>() -> Result<T, Status> {
    Err(Status::unimplemented(""))
}

/// A job's state in filters and event summaries.
fn state_name(job: &Job) -> String {
    let name = job.execution_state().as_str_name();
    name.trim_start_matches("EXECUTION_STATE_").to_lowercase()
}

/// A client of these schedulers, with a certificate for the user `admin`.
pub fn client(authority: &Authority, servers: &[SocketAddr], timeout: Duration) -> Client {
    let identity = authority.issue(&Role::Client("admin".to_owned())).unwrap();
    let config = ClientConfig {
        servers: servers.iter().map(ToString::to_string).collect(),
        credentials: identity.into(),
        timeout,
    };
    Client::new(config).unwrap()
}

/// A handle of the scheduler. Clones share its state.
#[derive(Clone, Default)]
pub struct FakeScheduler {
    /// The log files, which are the same for every job.
    pub logs: Logs,
    script: Script,
    state: Arc<Mutex<State>>,
    /// Counts changes.
    changed: tokio::sync::watch::Sender<u64>,
    /// Counts how often all watches were broken.
    broken: tokio::sync::watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    jobs: BTreeMap<String, Job>,
    events: Events,
    explanation: JobExplanation,
    /// Whether the experiment is gone.
    is_deleted: bool,
}

impl State {
    fn put(&mut self, mut job: Job) {
        let before = self.jobs.get(&job.name);
        let kind = match before {
            None => WatchEventType::Created,
            Some(_) => WatchEventType::Updated,
        };
        job.sequence = before.map_or(self.events.revision(), |job| job.sequence);
        self.events.push(&job.name, kind, &state_name(&job));
        job.etag = self.events.revision().to_string();
        self.jobs.insert(job.name.clone(), job);
    }

    fn remove(&mut self, name: &str) {
        self.jobs.remove(name).unwrap();
        self.events.push(name, WatchEventType::Deleted, "");
    }
}

/// The resource name of a job.
pub fn name_of(id: &str) -> String {
    format!("{EXPERIMENT}/jobs/{id}")
}

fn job_in(id: &str, state: ExecutionState) -> Job {
    Job {
        name: name_of(id),
        execution_state: state.into(),
        ..Job::default()
    }
}

impl FakeScheduler {
    /// Starts a scheduler without jobs, and returns it with a client.
    pub async fn start() -> (Self, Client) {
        let scheduler = Self::default();
        let authority = Authority::create(&Authority::new_cluster_id()).unwrap();
        let identity = authority.issue(&Role::Member(1)).unwrap();
        let address = scheduler.serve(&identity).await;
        (
            scheduler,
            client(&authority, &[address], Duration::from_secs(5)),
        )
    }

    /// A scheduler that follows `script`, and records its requests there.
    pub fn scripted(script: &Script) -> Self {
        let scheduler = Self {
            script: script.clone(),
            ..Self::default()
        };
        scheduler.logs.append(3, "stdout.txt", &script.log);
        scheduler
    }

    /// Fails the next request that [`Script::refusals`] applies to, as a broken connection would.
    pub fn lose_next_response(&self) {
        let lost = Status::unavailable("the response was lost");
        self.script.refusals.lock().unwrap().push(lost);
    }

    /// Serves on a free loopback port until the test's runtime ends.
    pub async fn serve(&self, identity: &Identity) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = tonic::transport::Server::builder()
            .tls_config(identity.server_tls())
            .unwrap()
            .add_service(ExperimentServiceServer::new(self.clone()))
            .add_service(JobServiceServer::new(self.clone()))
            .add_service(MemberServiceServer::new(self.clone()))
            .add_service(WatchServiceServer::new(self.clone()));
        tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// Changes the state and wakes the watches.
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().unwrap());
        self.changed.send_modify(|count| *count += 1);
    }

    /// Creates or replaces a job that has only a name and a state.
    pub fn put(&self, id: &str, state: ExecutionState) {
        self.put_job(job_in(id, state));
    }

    /// Creates or replaces a job.
    pub fn put_job(&self, job: Job) {
        self.change(|state| state.put(job));
    }

    /// Like [`Self::put`], but drops the event, so that watchers must list again.
    pub fn put_unseen(&self, id: &str, execution_state: ExecutionState) {
        self.change(|state| {
            state.put(job_in(id, execution_state));
            state.events.forget();
        });
    }

    /// The resource names of all jobs.
    pub fn names(&self) -> Vec<String> {
        self.state.lock().unwrap().jobs.keys().cloned().collect()
    }

    /// Removes a job at once, in any state.
    pub fn delete(&self, id: &str) {
        self.change(|state| state.remove(&name_of(id)));
    }

    /// Removes the experiment and its jobs.
    pub fn delete_all(&self) {
        self.change(|state| {
            state.is_deleted = true;
            for name in state.jobs.keys().cloned().collect::<Vec<_>>() {
                state.remove(&name);
            }
        });
    }

    /// Sets the response of `ExplainJob` for all jobs.
    pub fn set_explanation(&self, explanation: JobExplanation) {
        self.state.lock().unwrap().explanation = explanation;
    }

    /// Drops all events so far, as if the event buffer had overflowed.
    pub fn forget(&self) {
        self.state.lock().unwrap().events.forget();
    }

    /// Ends every event watch with `UNAVAILABLE`.
    pub fn break_watches(&self) {
        self.broken.send_modify(|count| *count += 1);
    }

    /// Waits until a client watches events.
    pub async fn is_watched(&self) {
        while self.broken.receiver_count() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
