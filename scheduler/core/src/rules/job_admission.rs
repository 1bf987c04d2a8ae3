//! Admits a job when it is created, changed, released or retried: its user may run it, it stays
//! within the user's limits, and it undoes no decision of an operator.
//!
//! A job that returns to the queue without a request is only checked for a [`Bar`].

use prost::Message as _;
use trainyard_proto::v1::{Job, JobSize, JobSpec, Role, SchedulingPriority};
use trainyard_shared::names::last_segment;

use crate::model::job::{DEFAULT_WALL_CLOCK_S, clusters_of, workspace_of};
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::state::State;
use crate::state::index::user_totals::Amount;

/// The keys of `Job.operator_limits`.
const LIMITS: [&str; 5] = [
    "priority",
    "time limit",
    "retries",
    "running jobs",
    STALL_TIMEOUT,
];
const STALL_TIMEOUT: &str = "stall timeout";

/// Why a job's user may not run it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bar {
    Deleted,
    Suspended,
    NoRole,
    /// A cluster of the job is not shared with its workspace.
    NoCluster,
}

/// What a request does to a job.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Request {
    /// What it adds to the queue, and to the stored bytes.
    added: Amount,
    /// Whether it holds or releases the job.
    hold: Option<bool>,
    /// The change in the size of the specification.
    growth: i32,
    /// Each of [`LIMITS`] before and after.
    limits: [[u64; 5]; 2],
}

impl Request {
    pub(crate) fn create(jobs: u32, size: Option<JobSize>) -> Self {
        Self::default().adding(Amount::submitted(jobs, size))
    }

    /// Gives the job this specification, and its array this limit of running jobs.
    pub(crate) fn change(job: &Job, spec: &JobSpec, running_jobs: Option<u32>) -> Self {
        let before = job.spec.as_ref().unwrap_or(spec);
        let running = job.array.as_ref().map_or(0, |array| array.max_running_jobs);
        Self {
            growth: spec.encoded_len() as i32 - before.encoded_len() as i32,
            limits: [
                limits(before, running),
                limits(spec, running_jobs.unwrap_or(running)),
            ],
            ..Self::default()
        }
    }

    pub(crate) fn adding(self, added: Amount) -> Self {
        Self { added, ..self }
    }

    pub(crate) fn holding(self, hold: Option<bool>) -> Self {
        Self { hold, ..self }
    }

    fn changed_limits(self) -> impl Iterator<Item = (&'static str, (u64, u64))> {
        let [before, after] = self.limits;
        let all = LIMITS.into_iter().zip(before.into_iter().zip(after));
        all.filter(|(_, (before, after))| before != after)
    }
}

fn limits(spec: &JobSpec, running_jobs: u32) -> [u64; 5] {
    let constraints = spec.constraints.as_deref();
    let time = constraints.and_then(|constraints| constraints.max_wall_clock_time);
    let time = time.map_or(DEFAULT_WALL_CLOCK_S, |time| time.seconds);
    // A job can keep working through its grace time.
    let grace = constraints.and_then(|constraints| constraints.stop_grace_time);
    let stall = constraints.and_then(|constraints| constraints.stall_timeout);
    [
        match spec.scheduling_priority() {
            SchedulingPriority::Unspecified => SchedulingPriority::Normal as u64,
            priority => priority as u64,
        },
        time.saturating_add(grace.unwrap_or_default().seconds) as u64,
        constraints
            .map_or(0, |constraints| constraints.max_retry_count)
            .into(),
        if running_jobs == 0 {
            u32::MAX
        } else {
            running_jobs
        }
        .into(),
        stall
            .filter(|stall| stall.seconds > 0)
            .map_or(u32::MAX.into(), |stall| stall.seconds as u64),
    ]
}

impl State {
    /// `job` is the stored job, a new one, or the template of an array.
    pub(crate) fn admit_job(
        &self,
        caller: &str,
        job: &Job,
        request: Request,
    ) -> Result<(), Refusal> {
        let mut added = request.added;
        if self.level.has(Feature::JOB_ADMISSION) {
            // The server has checked the caller's own roles.
            if caller != job.user && request.hold == Some(false) {
                self.check_role(job)?;
            }
            if !self.is_operator(caller) {
                check_operator_decisions(job, request)?;
                added.bytes += u64::try_from(request.growth).unwrap_or(0);
            }
        }
        if added.queued_jobs > 0 {
            self.admit_jobs(&job.name, added.queued_jobs)?;
        }
        if added == Amount::default() {
            return Ok(());
        }
        self.admit_for_user(job, added)
    }

    /// Stores the new size of an unfinished job, and what an operator has decided about it.
    pub(crate) fn record_admission(&mut self, caller: &str, name: &str, request: Request) {
        if !self.level.has(Feature::JOB_ADMISSION) {
            return;
        }
        self.resize_job(name, request.growth);
        if !self.is_operator(caller) {
            return;
        }
        let Some(job) = self.jobs.get_mut(name) else {
            return;
        };
        let is_of_other = !caller.is_empty() && caller != job.user;
        if let Some(hold) = request.hold {
            job.held_by_operator = hold && is_of_other;
        }
        for (limit, (before, after)) in request.changed_limits() {
            if limit == STALL_TIMEOUT && !self.level.has(Feature::OPERATOR_STALL_TIMEOUT) {
                continue;
            }
            if job.operator_limits.contains_key(limit) || is_of_other && after < before {
                job.operator_limits.insert(limit.to_owned(), after);
            }
        }
    }

    pub(crate) fn bar(&self, job: &Job) -> Option<Bar> {
        if self.is_orphan(job) {
            Some(Bar::Deleted)
        } else if self.is_user_suspended(&job.user) {
            Some(Bar::Suspended)
        } else {
            self.missing_role(job)
        }
    }

    /// Users that the log does not know have lost nothing.
    pub(crate) fn missing_role(&self, job: &Job) -> Option<Bar> {
        self.user(&format!("users/{}", job.user))?;
        let workspace = workspace_of(&job.name);
        if !self
            .rights(&job.user, false)
            .include(Role::Contributor, workspace)
        {
            return Some(Bar::NoRole);
        }
        let is_closed = |cluster| !self.may_use(&job.user, workspace, cluster);
        clusters_of(job).any(is_closed).then_some(Bar::NoCluster)
    }

    /// An operator may send a job to any cluster, but cannot replace its user's role.
    fn check_role(&self, job: &Job) -> Result<(), Refusal> {
        if self.bar(job) != Some(Bar::NoRole) {
            return Ok(());
        }
        let (name, user, id) = (&job.name, &job.user, last_segment(workspace_of(&job.name)));
        let text = format!(
            "{name} cannot start, because {user} is no longer a contributor; first run `trainyard user update -n {user} --grant contributor:{id}`"
        );
        Err(Refusal::precondition(name, text))
    }

    fn is_operator(&self, caller: &str) -> bool {
        caller.is_empty() || self.rights(caller, false).include(Role::Operator, "")
    }
}

fn check_operator_decisions(job: &Job, request: Request) -> Result<(), Refusal> {
    let name = &job.name;
    let raised = request.changed_limits().find(|(limit, (_, after))| {
        job.operator_limits
            .get(*limit)
            .is_some_and(|most| after > most)
    });
    let text = match raised {
        _ if job.held_by_operator && request.hold == Some(false) => {
            format!("an operator has held {name}; ask an operator to let it start")
        }
        Some((limit, _)) => {
            format!("an operator has lowered the {limit} of {name}; ask an operator for more")
        }
        None => return Ok(()),
    };
    Err(Refusal::precondition(name, text))
}
