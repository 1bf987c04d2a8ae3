//! Turns numbers into commands of every kind, over a small set of names.

#![allow(unreachable_pub, missing_docs)]

mod agents;
mod groups;
mod notifications;
mod plans;
mod sets;
mod stalls;
mod wishes;

use std::collections::BTreeSet;

use proptest::prelude::*;
use prost_types::{Duration, FieldMask, Timestamp};
use trainyard_core::levels::{Level, level_of};
use trainyard_core::{State, placement};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, Command, command::Kind};

use wishes::{hollow, new_cluster, new_server, people, scale, share, spec};

/// One step of a history: what to do, and numbers that say with what.
#[derive(Debug, Clone)]
pub struct Step {
    kind: u8,
    a: u8,
    b: u8,
    c: u8,
    d: u8,
}

impl Arbitrary for Step {
    type Parameters = ();
    type Strategy = BoxedStrategy<Self>;

    fn arbitrary_with((): ()) -> Self::Strategy {
        (0u8..100, any::<u8>(), any::<u8>(), any::<u8>(), any::<u8>())
            .prop_map(|(kind, a, b, c, d)| Self { kind, a, b, c, d })
            .boxed()
    }
}

impl Step {
    /// Any one.
    pub fn random(rng: &mut fastrand::Rng) -> Self {
        let kind = rng.u8(0..100);
        let [a, b, c, d] = [(); 4].map(|()| rng.u8(..));
        Self { kind, a, b, c, d }
    }

    /// The same numbers for what is rare among random steps: users, tokens and certificates,
    /// changes of nodes and of jobs.
    pub fn of_rare_kind(self) -> Self {
        let kind = [96, 96, 94, 94, 34, 36, 33, 17, 35][usize::from(self.kind % 9)];
        Self { kind, ..self }
    }
}

/// Raises the group to the newest feature level.
pub fn rise() -> Step {
    let b = u8::try_from(Level::NEWEST.number()).unwrap();
    Step {
        kind: 98,
        a: 0,
        b,
        c: 0,
        d: 200,
    }
}

/// Creates (`a` = 0) or deletes (4) the user of half of the jobs, or gives (7) or revokes (8) their
/// role.
pub fn of_user(a: u8) -> Step {
    Step {
        kind: 96,
        a,
        b: 0,
        c: 2,
        d: 33,
    }
}

/// Where every history starts: a workspace with an experiment, a cluster of two nodes, and three
/// nodes.
pub fn prelude() -> Vec<Step> {
    let step = |kind, a, b, c, d| Step { kind, a, b, c, d };
    vec![
        step(0, 1, 0, 0, 200),
        step(6, 1, 0, 1, 200),
        step(12, 1, 0, 2, 31),
        step(41, 1, 200, 0, 200),
        step(41, 2, 200, 0, 200),
        step(41, 3, 200, 0, 200),
    ]
}

/// A state and the log that made it.
#[derive(Debug, Default)]
pub struct Chaos {
    pub state: State,
    pub log: Vec<Command>,
    /// Whether the last command is a plan of the state as it is.
    pub is_fresh_plan: bool,
    now: i64,
    stale: store::ApplyPlan,
}

fn workspace(n: u8) -> String {
    // The first is used most, so that things meet.
    format!("workspaces/w{}", u8::from(n.is_multiple_of(16)))
}

fn experiment(n: u8, m: u8) -> String {
    format!("{}/experiments/e{}", workspace(n), u8::from(m % 8 == 7))
}

fn cluster(n: u8, m: u8) -> String {
    format!("{}/clusters/{}", workspace(n), cluster_id(m))
}

fn cluster_id(m: u8) -> &'static str {
    match m % 8 {
        6 => "c1",
        7 => "c2",
        _ => "c0",
    }
}

fn server(n: u8, m: u8) -> String {
    format!("{}/fileServers/f{}", workspace(n), m % 2)
}

fn job(n: u8, m: u8) -> String {
    format!("{}/jobs/j{}", experiment(n, m), m % 5)
}

fn node(n: u8) -> String {
    format!("n{}", n % 4)
}

fn mask(paths: &[&str]) -> Option<FieldMask> {
    Some(FieldMask {
        paths: paths.iter().map(|p| (*p).to_owned()).collect(),
    })
}

impl Chaos {
    /// The command of a step; `None`: there is nothing to do.
    pub fn command(&mut self, step: &Step) -> Option<Command> {
        self.now += match step.d {
            0..4 => 40_000,
            4..20 => 400,
            20..24 => -3,
            _ => 1,
        };
        self.is_fresh_plan = false;
        let kind = self.kind(step)?;
        let caller = (step.d % 5 == 1 && !self.is_fresh_plan).then(|| store::Caller {
            job: String::new(),
            credential: "certificate/1".into(),
            user: format!("u{}", step.b % 3),
            address: "10.0.0.1".to_owned(),
        });
        let level = kind.as_ref().map_or(Level::FLOOR, level_of);
        let command = Command {
            format: level.number(),
            time: Some(Timestamp {
                seconds: 1_000_000 + self.now,
                nanos: i32::from(step.d),
            }),
            caller,
            kind,
            request_id: String::new(),
        };
        let id = format!("r{}", step.d % 8);
        Some(trainyard_core::levels::with_request_id(command, &id))
    }

    fn kind(&mut self, s: &Step) -> Option<Option<Kind>> {
        let (a, b, c, d) = (s.a, s.b, s.c, s.d);
        let uid = format!("uid-{}", self.log.len());
        let request_id = if d.is_multiple_of(12) {
            format!("r{}", c % 8)
        } else {
            String::new()
        };
        let delete = |name: String| store::Delete {
            name,
            etag: if d == 7 {
                "1".to_owned()
            } else {
                String::new()
            },
            force: c.is_multiple_of(2),
        };
        Some(Some(match s.kind {
            0..5 => Kind::CreateWorkspace(store::CreateWorkspace {
                workspace: Some(Workspace {
                    name: workspace(a),
                    uid,
                    ..Workspace::default()
                }),
                request_id,
            }),
            5 => Kind::UpdateWorkspace(store::UpdateWorkspace {
                workspace: Some(Workspace {
                    name: workspace(a),
                    allow_root: b.is_multiple_of(2),
                    weight: Some(u32::from(c % 4)),
                    guaranteed_nodes: u32::from(b % 3),
                    default_storage: Some(["", "s", "f0", "none"][usize::from(b % 4)].to_owned()),
                    default_cluster: Some(["", "c0", "c1"][usize::from(b % 3)].to_owned()),
                    retention: Some(RetentionPolicy {
                        max_age: Some(Duration {
                            seconds: b.into(),
                            nanos: 0,
                        }),
                        max_finished_jobs: u32::from(c % 3),
                        ..Default::default()
                    }),
                    storage_bindings: vec![StorageBinding {
                        share: "s".to_owned(),
                        target: Some(storage_binding::Target::FileServer(FileServerDirectory {
                            file_server: "f0".to_owned(),
                            ..Default::default()
                        })),
                        ..Default::default()
                    }],
                    ..Workspace::default()
                }),
                update_mask: mask(match d % 4 {
                    3 => &["weight", "guaranteed_nodes"],
                    0 => &["retention", "allow_root"],
                    1 => &["storage_bindings"],
                    _ if c.is_multiple_of(2) => &["default_storage"],
                    _ if c.is_multiple_of(3) => &["default_cluster"],
                    _ => &["tags"],
                }),
            }),
            6 if c.is_multiple_of(12) => Kind::DeleteWorkspace(delete(workspace(a))),
            6..11 => Kind::CreateExperiment(store::CreateExperiment {
                experiment: Some(Experiment {
                    name: experiment(a, b),
                    uid,
                    ..Experiment::default()
                }),
                request_id: String::new(),
            }),
            11 => Kind::DeleteExperiment(delete(experiment(a, b))),
            12..17 => Kind::CreateCluster(store::CreateCluster {
                cluster: Some(new_cluster(s, uid)),
                request_id,
                ..Default::default()
            }),
            17 if d % 3 == 1 => Kind::ShareCluster(share(s)),
            17 => Kind::UpdateCluster(store::UpdateCluster {
                cluster: Some(Cluster {
                    name: cluster(a, b),
                    scale_settings: Some(scale(c, d)),
                    ..Cluster::default()
                }),
                update_mask: mask(&["scale_settings"]),
            }),
            18 => Kind::DeleteCluster(delete(cluster(a, b))),
            19..22 => Kind::CreateFileServer(store::CreateFileServer {
                file_server: Some(new_server(s, uid)),
                request_id,
            }),
            22 => Kind::DeleteFileServer(delete(server(a, b))),
            29..33 if self.state.feature_level().supports(Level::FLOOR) => {
                Kind::CreateJobSet(sets::command(s, &self.after(0), uid, request_id))
            }
            23..33 => Kind::CreateJob(store::CreateJob {
                job: Some(Job {
                    name: job(a, b),
                    uid,
                    spec: Some(spec(s, &self.after(0))),
                    user: format!("u{}", d % 2),
                    held: c % 16 == 9,
                    ..Job::default()
                }),
                request_id,
                append_number: c % 8 == 2,
                ..Default::default()
            }),
            33 => Kind::CreateJobArray(store::CreateJobArray {
                own_number: s.c.is_multiple_of(2),
                job: Some(Job {
                    name: format!("{}/jobs/array", experiment(a, b)),
                    uid,
                    spec: Some(spec(s, &self.after(0))),
                    ..Job::default()
                }),
                sweep: Some(ParameterSweep {
                    parameters: vec![SweepParameter {
                        name: "X".to_owned(),
                        values: (0..c % 4).map(|n| n.to_string()).collect(),
                        ..SweepParameter::default()
                    }],
                    max_running_jobs: u32::from(d % 3),
                    max_failed_jobs: u32::from(d % 4).saturating_sub(1),
                    cancel_running_jobs: d % 8 > 5,
                    ..ParameterSweep::default()
                }),
                request_id,
                ..Default::default()
            }),
            34 if d % 3 == 1 => Kind::RetryJob(self.retry(s, uid)),
            34 => Kind::TerminateJob(store::TerminateJob {
                name: job(a, b),
                cause: i32::from(c % 7),
                uid: String::new(),
            }),
            35 | 37 if c % 3 > 0 => Kind::ChangeJobs(self.change_many(s)),
            35 => Kind::TerminateJobs(store::TerminateJobs {
                jobs: self
                    .jobs()
                    .iter()
                    .filter(|j| j.sequence.is_multiple_of(2))
                    .map(|j| store::TerminateJob {
                        name: j.name.clone(),
                        uid: j.uid.clone(),
                        ..store::TerminateJob::default()
                    })
                    .collect(),
            }),
            36 if c % 3 > 0 => Kind::UpdateJob(self.change(s)),
            36 => Kind::DeleteJob(delete(job(a, b))),
            37 => Kind::RemoveJobs(store::RemoveJobs {
                jobs: self
                    .jobs()
                    .iter()
                    .skip(usize::from(a % 3))
                    .map(|j| store::JobReference {
                        name: j.name.clone(),
                        uid: j.uid.clone(),
                    })
                    .collect(),
            }),
            38..41 => Kind::Sweep(store::Sweep {
                limit: u32::from(a % 4),
            }),
            41..50 => Kind::RegisterNode(store::RegisterNode {
                hello: Some(self.hello(s)),
            }),
            50..68 => self.report(s)?,
            68 if c % 2 == 1 => Kind::AbandonStarts(self.lost(a, b)?),
            69 if c % 4 == 1 => Kind::MarkNodesUnconfirmed(self.lost(a, b)?),
            69 if c % 8 == 3 => crate::witnesses::random(&self.state, a, b),
            69 if c.is_multiple_of(2) => Kind::MarkNodesFenced(self.lost(a, b)?),
            68 | 69 => Kind::MarkNodesLost(self.lost(a, b)?),
            70 => Kind::DeleteNode(delete(format!("nodes/{}", node(a)))),
            71..88 => {
                let unresponsive: BTreeSet<String> = (a < 30)
                    .then(|| format!("nodes/{}", node(b)))
                    .into_iter()
                    .collect();
                let now = Timestamp {
                    seconds: 1_000_000 + self.now,
                    nanos: i32::from(d),
                };
                let plan = placement::plan(&self.state, &unresponsive, &now);
                if placement::is_empty(&plan) {
                    return None;
                }
                self.is_fresh_plan = true;
                self.stale.clone_from(&plan);
                Kind::ApplyPlan(plan)
            }
            88 | 97 if self.state.recovery().is_some() => Kind::EndRecovery(store::EndRecovery {}),
            89 | 91 if b >= 160 => notifications::command(&self.state, s, uid, request_id),
            89 if d % 8 == 1 => stalls::suspension(&self.state, s),
            89 if d.is_multiple_of(2) => Kind::ReportProgress(stalls::report(&self.state, s)?),
            88 => Kind::ApplyPlan(self.stale.clone()),
            89 => Kind::ApplyPlan(self.wild_plan(s)),
            90 | 91 => Kind::UpdateQuota(store::UpdateQuota {
                quota: Some(Quota {
                    name: if a.is_multiple_of(3) {
                        "quota".to_owned()
                    } else {
                        format!("{}/quota", workspace(a))
                    },
                    clusters: Some(u32::from(b % 4)),
                    nodes: (b.is_multiple_of(2)).then(|| u32::from(c % 9)),
                    gpus: (b.is_multiple_of(3)).then(|| u32::from(c % 9)),
                    running_jobs: (b.is_multiple_of(5)).then(|| u32::from(c % 3)),
                    queued_jobs: Some(u32::from(c % 16)),
                    gpu_hours: (b.is_multiple_of(7)).then(|| f64::from(c) / 10.0),
                    gpu_hours_period: None,
                    each_user: (b % 4 == 1).then(|| UserLimits {
                        gpus: Some(u32::from(c % 9)),
                        running_jobs: Some(u32::from(c % 4)),
                        queued_jobs: Some(u32::from(c % 8)),
                        ..UserLimits::default()
                    }),
                    ..Quota::default()
                }),
                update_mask: mask(match d % 4 {
                    0 if c >= 192 => &["each_user.queued_jobs"],
                    0 => &["clusters", "queued_jobs"],
                    1 if c >= 192 => &["each_user.gpus", "each_user.running_jobs"],
                    1 => &["nodes", "gpus"],
                    2 => &["running_jobs", "gpu_hours"],
                    _ => &["nonsense"],
                }),
            }),
            92 => Kind::CreateNodeClass(store::CreateNodeClass {
                node_class: Some(NodeClass {
                    name: format!("nodeClasses/k{}", a % 2),
                    aliases: vec![format!("ALIAS_{}", b % 2)],
                    r#match: Some(NodeClassMatch {
                        gpu_count: Some(u32::from(c % 3) * 2),
                        ..NodeClassMatch::default()
                    }),
                    ..NodeClass::default()
                }),
                request_id,
            }),
            93 => Kind::DeleteNodeClass(delete(format!("nodeClasses/k{}", a % 2))),
            94 if a % 4 == 1 => Kind::ReserveNode(store::ReserveNode {
                node: format!("nodes/{}", node(b)),
                reservation: Some(NodeReservation {
                    immediate: c % 5 == 0,
                    start_time: (c % 3 == 0).then(|| self.after(i64::from(c))),
                    end_time: (c % 2 == 0).then(|| self.after(i64::from(c) + i64::from(d))),
                    workspace: if d % 4 == 0 {
                        workspace(a)
                    } else {
                        String::new()
                    },
                    reason: "because".to_owned(),
                    deadline: (d % 3 == 0).then(|| self.after(i64::from(d))),
                    ..Default::default()
                }),
                clear_deadline: false,
            }),
            94 if a % 4 == 2 => Kind::UnreserveNode(store::UnreserveNode {
                node: format!("nodes/{}", node(b)),
                start_time: None,
            }),
            94 if b % 2 == 0 => Kind::ChangeNodeHardware(store::ChangeNodeHardware {
                name: format!("nodes/{}", node(c)),
                action: i32::from(d % 4),
                gpus: vec![(b % 3).to_string()],
                reason: String::new(),
            }),
            94 => Kind::RetryNode(store::RetryNode {
                name: format!("nodes/{}", node(a)),
            }),
            95 if d % 8 == 3 => crate::repairs::random(&self.state, [b, c], node(a)),
            95 if d % 4 == 2 => crate::reboots::random(&self.state, [b, c], [node(a), node(b)]),
            95 if d % 2 == 1 => crate::node_tests::random([a, b, c], [node(a), node(b)]),
            95 => Kind::SetPower(store::SetPower {
                node: format!("nodes/{}", node(a)),
                state: i32::from(b % 7),
                from: i32::from(c % 7),
                reason: "because".to_owned(),
            }),
            96 if s.d % 4 == 3 => groups::command(s, self.after(0)),
            96 => people(s, self.after(0), request_id),
            97 if c % 4 == 1 => Kind::StartRecovery(store::StartRecovery { wait_ms: b.into() }),
            97 if c % 4 == 2 => Kind::SetSiteSettings(store::SetSiteSettings {
                settings: Some(SiteSettings {
                    lease_ms: b.into(),
                    ..SiteSettings::default()
                }),
                earlier_leases_expired: a.is_multiple_of(2),
            }),
            97 if b.is_multiple_of(2) => {
                let (mut pending, samples) = Default::default();
                let seconds = 1_000_000 + self.now + i64::from(a) * 600;
                let now = Timestamp { seconds, nanos: 0 };
                self.state.sample_history(&mut pending, &samples, &now, 5);
                Kind::RecordHistory(pending.to_command().unwrap_or_default())
            }
            97 => Kind::DropUsage(store::DropUsage {
                before: Some(Timestamp {
                    seconds: 1_000_000 + self.now - i64::from(a),
                    nanos: 0,
                }),
            }),
            98 if a.is_multiple_of(2) => Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
                level: u32::from(b) % (Level::NEWEST.number() + 1),
            }),
            98 => return Some(None),
            _ => hollow(a),
        }))
    }

    fn lost(&self, a: u8, b: u8) -> Option<store::MarkNodesLost> {
        let node = format!("nodes/{}", node(a));
        let session_epoch = self.state.node(&node)?.session_epoch - u64::from(b < 20);
        let nodes = vec![store::LostNode {
            node,
            session_epoch,
        }];
        Some(store::MarkNodesLost { nodes })
    }

    fn after(&self, seconds: i64) -> Timestamp {
        Timestamp {
            seconds: 1_000_000 + self.now + seconds,
            nanos: 0,
        }
    }

    fn jobs(&self) -> Vec<Job> {
        self.state
            .jobs("workspaces/-/experiments/-", "", usize::MAX)
    }
}
