//! Job sets: how they start, fail, restart and finish. `queues` has their placement.

mod heterogeneous;
mod life;
mod queues;
mod results;

use trainyard_core::{Refusal, Reply};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{World, job, spec, status};

/// A world at the newest level whose cluster `c` has these nodes.
fn site(nodes: u32, gpus: u32) -> World {
    let mut w = World::new(nodes, gpus);
    w.rise();
    for node in 1..=nodes {
        w.hello(&format!("n{node}"), gpus, "boot-1", vec![]);
    }
    w
}

#[derive(Clone)]
struct Entry(store::NewSetJob);

/// A job of one node.
fn entry(name: &str, gpus: u32) -> Entry {
    let spec = JobSpec {
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(gpus),
            ..Default::default()
        }),
        set_member: Some(Box::new(JobSetMember {
            entry: name.to_owned(),
            ..Default::default()
        })),
        ..spec(1)
    };
    Entry(store::NewSetJob {
        spec: Some(spec),
        ..Default::default()
    })
}

impl Entry {
    fn with(mut self, change: impl FnOnce(&mut JobSpec)) -> Self {
        change(self.0.spec.as_mut().unwrap());
        self
    }

    fn service(self) -> Self {
        self.with(|spec| spec.set_member.as_mut().unwrap().service = true)
    }

    fn alone(self) -> Self {
        self.with(|spec| spec.set_member.as_mut().unwrap().restart_alone = true)
    }

    fn retries(self, count: u32) -> Self {
        self.with(|spec| spec.constraints.get_or_insert_default().max_retry_count = count)
    }

    fn limit(self, seconds: i64) -> Self {
        let limit = Some(prost_types::Duration { seconds, nanos: 0 });
        self.with(|spec| spec.constraints.get_or_insert_default().max_wall_clock_time = limit)
    }

    fn on(self, cluster: &str) -> Self {
        self.with(|spec| spec.cluster = Some(ResourceId { id: cluster.into() }))
    }

    fn replicas(mut self, count: u32) -> Self {
        self.0.replicas = Some(count);
        self
    }
}

impl World {
    fn try_set(&mut self, id: &str, user: &str, entries: &[Entry]) -> Result<Reply, Refusal> {
        let earlier = self
            .state
            .set_to_continue(user, &job(id))
            .unwrap_or_default();
        let continuation = earlier.first().map(|job| JobContinuation {
            uid: job.array.clone().unwrap().uid,
            ..Default::default()
        });
        let command = store::CreateJobSet {
            job: Some(Job {
                name: job(id),
                uid: format!("uid-{id}-{}", self.log.len()),
                user: user.to_owned(),
                continuation: continuation.map(Box::new),
                ..Job::default()
            }),
            jobs: entries.iter().map(|entry| entry.0.clone()).collect(),
            ..Default::default()
        };
        self.apply(Kind::CreateJobSet(command)).reply
    }

    fn submit_set(&mut self, id: &str, entries: &[Entry]) {
        self.try_set(id, "", entries).unwrap();
        self.check();
    }

    fn ids_of_set(&self, id: &str) -> Vec<String> {
        let jobs = self.state.jobs_of_set(&job(id)).into_iter();
        jobs.map(|job| job.name.rsplit('/').next().unwrap().to_owned())
            .collect()
    }

    fn states_of_set(&self, id: &str) -> Vec<ExecutionState> {
        self.ids_of_set(id)
            .iter()
            .map(|id| self.execution(id))
            .collect()
    }

    fn report_everywhere(&mut self, id: &str, phase: AttemptNodePhase) {
        for node in self.nodes_of(id) {
            self.report(&node, id, phase);
        }
    }

    /// Plans, and lets the agents launch the set's tasks.
    fn launch(&mut self, set: &str) {
        self.plan();
        for phase in [AttemptNodePhase::Prepared, AttemptNodePhase::Running] {
            for id in self.ids_of_set(set) {
                if self.attempt(&id).launch_time.is_none() {
                    self.report_everywhere(&id, phase);
                }
            }
        }
    }

    /// The job's task exits. `Cleaned` keeps what it reported.
    fn finish(&mut self, id: &str, code: i32) {
        let failure_time = (code != 0).then(|| self.time());
        let error = BatchAiError {
            code: "JobFailed".into(),
            ..Default::default()
        };
        for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
            for node in self.nodes_of(id) {
                let status = AttemptNodeStatus {
                    exit_code: Some(code),
                    failure_time,
                    errors: Vec::from_iter(failure_time.map(|_| error.clone())),
                    ..status(phase)
                };
                self.report_status(&node, id, status);
            }
        }
    }

    /// The agents clean up the attempts of the set that are told to stop.
    fn clean(&mut self, set: &str) {
        for id in self.ids_of_set(set) {
            if self
                .job(&id)
                .attempts
                .last()
                .is_some_and(|last| last.phase() == AttemptPhase::Stop)
            {
                self.report_everywhere(&id, AttemptNodePhase::Cleaned);
            }
        }
    }
}
