//! The requests of clients and the responses of schedulers, as events carry them.

use prost_types::Timestamp;
use trainyard_core::{RefusalKind, State};
use trainyard_history::records::Op;
use trainyard_proto::v1::{Job, JobSpec, NodeReservation, Workspace};
use trainyard_store::v1::{self as store, command::Kind};

use crate::setup::Step;

/// The tag that makes a workspace a register.
const TAG: &str = "value";

/// What a client wants.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Wish {
    /// Something that all clients need.
    SetUp(Step),
    /// A job.
    Create(String, Box<JobSpec>),
    /// Create a job set.
    CreateSet(String, Vec<store::NewSetJob>),
    /// To see a job.
    Read(String),
    /// The end of a job.
    Terminate(String),
    /// A running job requeued.
    Requeue(String),
    /// A job gone.
    Delete(String),
    /// Something of a register.
    Register(Op),
    /// Another use of a host.
    Tend(Care),
}

impl Wish {
    /// Whether it makes something, which must be made once however often it is asked for.
    pub(crate) fn has_request_id(&self) -> bool {
        match self {
            Wish::SetUp(step) => !matches!(step, Step::Level(_)),
            Wish::Create(..) | Wish::CreateSet(..) | Wish::Register(Op::Create { .. }) => true,
            Wish::Read(_)
            | Wish::Terminate(_)
            | Wish::Requeue(_)
            | Wish::Delete(_)
            | Wish::Register(_)
            | Wish::Tend(_) => false,
        }
    }
}

/// What a register holds.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Shown {
    pub(crate) value: String,
    pub(crate) etag: String,
}

impl Shown {
    /// A workspace as a register.
    pub(crate) fn of(workspace: &Workspace) -> Shown {
        Shown {
            value: workspace.tags.get(TAG).cloned().unwrap_or_default(),
            etag: workspace.etag.clone(),
        }
    }
}

fn register(name: &str, value: &str, etag: Option<&String>, uid: String) -> Option<Workspace> {
    Some(Workspace {
        name: name.to_owned(),
        uid,
        tags: [(TAG.to_owned(), value.to_owned())].into(),
        etag: etag.cloned().unwrap_or_default(),
        ..Workspace::default()
    })
}

/// A request on its way.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// The client.
    pub(crate) client: usize,
    /// Number of this try.
    pub(crate) number: u64,
    /// What it wants.
    pub(crate) wish: Wish,
    /// The same for all tries of one wish; empty for what needs none.
    pub(crate) request_id: String,
}

/// What a scheduler says.
#[derive(Debug, Clone)]
pub(crate) enum Answer {
    /// The command is in the log.
    Decided {
        /// Its index.
        index: u64,
        /// Why nothing came of it.
        refusal: Option<RefusalKind>,
        /// The register that it changed.
        shown: Option<Shown>,
    },
    /// What was read, as of this index.
    Seen {
        /// The index.
        index: u64,
        /// The register.
        shown: Option<Shown>,
    },
    /// Another member leads; nothing was done.
    NotLeader(Option<u64>),
    /// The scheduler is busy; nothing was done.
    Busy,
    /// The outcome is unknown.
    Unknown,
}

impl Call {
    /// The command for the log; `None` for a read.
    pub(crate) fn command(&self, uid: String) -> Option<Kind> {
        let request_id = self.request_id.clone();
        Some(match &self.wish {
            Wish::SetUp(step) => step.command(uid, request_id),
            Wish::Create(name, spec) => Kind::CreateJob(store::CreateJob {
                job: Some(Job {
                    name: name.clone(),
                    uid,
                    user: (spec.environment_variables.first())
                        .map_or_else(String::new, |user| user.value.clone()),
                    spec: Some(JobSpec::clone(spec)),
                    ..Job::default()
                }),
                request_id,
                ..Default::default()
            }),
            Wish::CreateSet(name, jobs) => Kind::CreateJobSet(store::CreateJobSet {
                job: Some(Job {
                    name: name.clone(),
                    uid,
                    ..Job::default()
                }),
                jobs: jobs.clone(),
                request_id,
                append_number: false,
            }),
            Wish::Terminate(name) => Kind::TerminateJob(store::TerminateJob {
                name: name.clone(),
                cause: store::TerminateCause::Requested.into(),
                uid: String::new(),
            }),
            Wish::Requeue(name) => {
                let (experiment, id) = name.rsplit_once("/jobs/")?;
                Kind::ChangeJobs(store::ChangeJobs {
                    secrets: Vec::new(),
                    experiment: experiment.to_owned(),
                    job_ids: vec![id.to_owned()],
                    revision: u64::MAX,
                    change: Some(trainyard_proto::v1::JobChange {
                        action: trainyard_proto::v1::JobAction::Requeue.into(),
                        ..Default::default()
                    }),
                })
            }
            Wish::Delete(name) => Kind::DeleteJob(store::Delete {
                name: name.clone(),
                ..store::Delete::default()
            }),
            Wish::Register(Op::Create { name, value }) => {
                Kind::CreateWorkspace(store::CreateWorkspace {
                    workspace: register(name, value, None, uid),
                    request_id,
                })
            }
            Wish::Register(Op::Update { name, value, etag }) => {
                Kind::UpdateWorkspace(store::UpdateWorkspace {
                    workspace: register(name, value, etag.as_ref(), uid),
                    update_mask: Some(prost_types::FieldMask {
                        paths: vec!["tags".to_owned()],
                    }),
                })
            }
            Wish::Tend(care) => care.command(),
            Wish::Read(_) | Wish::Register(Op::Read { .. } | Op::Delete { .. }) => return None,
        })
    }

    /// The answer to a read.
    pub(crate) fn read(&self, state: &State) -> Answer {
        let workspace = match &self.wish {
            Wish::Register(Op::Read { name }) => state.workspace(name),
            _ => None,
        };
        Answer::Seen {
            index: state.index(),
            shown: workspace.map(Shown::of),
        }
    }
}

/// Notes which job a new one continues, as the leader does before it proposes the job. Returns
/// whether there is one.
pub(crate) fn name_earlier_job(command: &mut Kind, state: &State) -> bool {
    if let Kind::CreateJob(store::CreateJob { job: Some(job), .. }) = command
        && job.spec.iter().any(|spec| spec.if_exists != 0)
    {
        let earlier = state.predecessor(&job.user, &job.name);
        if let Some(trainyard_core::Predecessor::Job(earlier)) = earlier {
            job.continuation.get_or_insert_default().uid = earlier.uid;
        }
        return job.continuation.is_some();
    }
    false
}

/// One thing that is done with a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Care {
    /// Nothing new starts there; what runs is ended at this time, if there is one.
    Drain(usize, Option<i64>),
    /// It takes jobs again, and is kept if it was to go.
    Open(usize),
    /// It goes when nothing runs on it any more.
    Delete(usize),
}

impl Care {
    /// The command for the log.
    pub(crate) fn command(&self) -> Kind {
        let name = |host: &usize| format!("nodes/n{host}");
        match self {
            Care::Drain(host, deadline) => Kind::ReserveNode(store::ReserveNode {
                node: name(host),
                reservation: Some(NodeReservation {
                    reason: "new disks".to_owned(),
                    deadline: deadline.map(|seconds| Timestamp { seconds, nanos: 0 }),
                    ..NodeReservation::default()
                }),
                clear_deadline: false,
            }),
            Care::Open(host) => Kind::UnreserveNode(store::UnreserveNode {
                node: name(host),
                start_time: None,
            }),
            Care::Delete(host) => Kind::DeleteNode(store::Delete {
                name: name(host),
                ..store::Delete::default()
            }),
        }
    }
}
