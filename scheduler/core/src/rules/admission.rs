//! Decides whether quotas and limits allow a queued job to start, regardless of free capacity. Used
//! to plan, to verify and to explain.
//!
//! Usage is counted once for each plan, and grows with each job that starts. A job that is not
//! admitted gets no reservation of nodes.

#![expect(
    clippy::result_large_err,
    reason = "a refusal is an ordinary result here, and a box would cost an allocation for each job"
)]

mod claims;
mod elastic;
pub(crate) mod models;
pub(crate) mod sets;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{ArrayLimit, Job, OverQuota, Quota};

use crate::model::capacity::Shape;
use crate::model::job::{QueueKey, gpus_held, workspace_of};
use crate::model::sets::{rejoins_set, starts_with_set};
use crate::rules::admission::sets::claim_key;
use crate::rules::quota::{Hours, TOTAL, period_end, quota_name};
use crate::rules::user_limits;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

/// What counts against the limits, as a plan grows.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission {
    now: Timestamp,
    /// By workspace, or [`TOTAL`]; counted when there are limits at all.
    accounts: BTreeMap<String, Account>,
    /// Whether any quota limits GPUs or running jobs.
    has_claims: bool,
    /// Whether any quota does so for users.
    counts_users: bool,
    /// Running jobs of arrays with a limit, by UUID of the array.
    arrays: OnceCell<BTreeMap<String, u32>>,
    /// GPU-hours of the present period, by name of the quota; counted for quotas with such a limit.
    hours: BTreeMap<String, f64>,
    /// Cache of `placement::queue::quota_claims`, by cluster: the GPUs that a job of a shape
    /// claims, or `None` if it cannot run there.
    pub(crate) sizes: BTreeMap<String, BTreeMap<Shape, Option<u32>>>,
    /// Checked and counted by whatever chooses the nodes.
    pub(crate) models: models::ModelUsage,
    /// The sets of which a job has been counted, by sequence. The others were admitted with it.
    admitted_sets: BTreeSet<u64>,
    pub(crate) spanning_sets: Arc<sets::SpanningSets>,
}

/// Usage of a workspace or of the site.
#[derive(Debug, Clone, Default)]
struct Account {
    all: Tally,
    users: BTreeMap<String, Tally>,
}

#[derive(Debug, Clone, Default)]
struct Tally {
    jobs: Counter,
    gpus: Counter,
}

#[derive(Debug, Clone, Default)]
struct Counter {
    used: u64,
    /// The first waiting job of each cluster, the earliest first. Only the earliest is honoured.
    claims: Vec<Claim>,
}

#[derive(Debug, Clone)]
struct Claim {
    job: String,
    key: QueueKey,
    cluster: String,
    /// Its place among the jobs of all clusters.
    rank: QueueKey,
    amount: u32,
    /// Whether the walk through its cluster's queue has come to it.
    is_passed: bool,
    /// Its user, if the job waits in other clusters too.
    user_elsewhere: Option<String>,
}

/// What a job asks of the limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) workspace: &'a str,
    /// `None`: limits for users are not looked at.
    pub(crate) user: Option<&'a str>,
    /// All GPUs that it would hold.
    pub(crate) gpus: u32,
    /// More than 1 for a set.
    pub(crate) jobs: u32,
    pub(crate) turn: Turn<'a>,
}

/// Where a job stands, which decides whose claims it must respect.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Turn<'a> {
    /// In no queue: it respects none.
    Outside,
    /// This job of a cluster's queue.
    At {
        cluster: &'a str,
        key: QueueKey,
        rank: QueueKey,
    },
    /// Any job of this cluster that the walk has not come to yet.
    Later(&'a str),
}

/// One limit on running jobs or GPUs.
#[derive(Debug, Clone, Copy)]
struct Limit<'a> {
    quota: &'a Quota,
    /// The user, for a limit for users.
    user: Option<&'a str>,
    is_gpus: bool,
    most: u32,
    /// What the request takes of it; never 0.
    wanted: u32,
}

impl<'a> Request<'a> {
    /// Of a job, whatever waits before it.
    pub(crate) fn of(job: &'a Job, gpus: u32) -> Self {
        Self {
            workspace: workspace_of(&job.name),
            user: Some(&job.user),
            jobs: 1,
            gpus,
            turn: Turn::Outside,
        }
    }

    /// Of a job in the queue of `cluster`, at this place among the jobs of all clusters.
    fn queued(
        state: &State,
        (cluster, rank): (&'a str, QueueKey),
        job: &'a SharedJob,
        gpus: u32,
    ) -> Self {
        let (key, (jobs, gpus)) = (claim_key(job), sets::demand(state, job, gpus));
        Self {
            jobs,
            turn: Turn::At { cluster, key, rank },
            ..Self::of(job.model(), gpus)
        }
    }

    fn quotas(self, state: &'a State) -> impl Iterator<Item = &'a Quota> + Clone {
        let of = |workspace| state.quotas.get(&quota_name(workspace));
        let quotas = (!state.quotas.is_empty()).then(|| [of(Some(self.workspace)), of(None)]);
        quotas.into_iter().flatten().flatten()
    }

    /// The limits that it counts against, the narrowest first.
    fn limits(self, state: &'a State) -> impl Iterator<Item = Limit<'a>> + Clone {
        let quotas = self.quotas(state);
        let of_user = quotas
            .clone()
            .filter_map(move |quota| Some((quota, self.user, user_limits::of(quota, self.user?))));
        let of_all = quotas.map(|quota| (quota, None, (quota.gpus, quota.running_jobs)));
        of_user
            .chain(of_all)
            .flat_map(move |(quota, user, (gpus, jobs))| {
                let each = [(false, jobs, self.jobs), (true, gpus, self.gpus)].into_iter();
                each.filter_map(move |(is_gpus, most, wanted)| {
                    Some(Limit {
                        quota,
                        user,
                        is_gpus,
                        most: most.filter(|_| wanted > 0)?,
                        wanted,
                    })
                })
            })
    }

    /// The limits that would not admit it even if nothing else ran.
    pub(crate) fn impossible(self, state: &'a State) -> impl Iterator<Item = OverQuota> {
        let too_low = self.limits(state).filter(|limit| limit.wanted > limit.most);
        let no_hours = self.quotas(state).filter(move |quota| {
            self.gpus > 0 && quota.gpu_hours.is_some_and(|hours| hours <= 0.0)
        });
        too_low
            .map(|limit| limit.over(0))
            .chain(no_hours.map(|quota| over_hours(quota, 0.0)))
    }
}

impl Limit<'_> {
    /// Key of its account.
    fn account(&self) -> &str {
        self.quota.name.strip_suffix("/quota").unwrap_or(TOTAL)
    }

    fn over(&self, used: u64) -> OverQuota {
        OverQuota {
            quota: self.quota.name.clone(),
            limit_name: if self.is_gpus { "gpus" } else { "runningJobs" }.to_owned(),
            wanted: self.wanted.into(),
            used: used as f64,
            limit: self.most.into(),
            user: self.user.unwrap_or_default().to_owned(),
            ..OverQuota::default()
        }
    }
}

fn over_hours(quota: &Quota, used: f64) -> OverQuota {
    OverQuota {
        quota: quota.name.clone(),
        limit_name: "gpuHours".to_owned(),
        used,
        limit: quota.gpu_hours.unwrap_or_default(),
        ..OverQuota::default()
    }
}

impl Counter {
    /// The claim that a job must respect.
    fn claim_before(&self, request: Request<'_>) -> Option<&Claim> {
        let first = self.claims.first()?;
        let binds = match request.turn {
            Turn::Outside => false,
            Turn::At { cluster, key, rank } => {
                first.key != key && (first.rank < rank || self.claim_on(cluster).is_some())
            }
            Turn::Later(cluster) => {
                // The job of the first claim may itself be among the later ones here.
                let may_come = first.cluster != cluster
                    && first
                        .user_elsewhere
                        .iter()
                        .any(|user| Some(&**user) == request.user);
                !may_come && self.claim_on(cluster).is_some_and(|it| it.is_passed)
            }
        };
        binds.then_some(first)
    }

    fn claim_on(&self, cluster: &str) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.cluster == cluster)
    }
}

impl Admission {
    /// What runs now, without claims.
    pub(crate) fn new(state: &State, now: &Timestamp) -> Self {
        Self::without(state, now, None)
    }

    /// The same as if this running job had finished.
    pub(crate) fn without(state: &State, now: &Timestamp, left_out: Option<&Job>) -> Self {
        let counts_users = state.quotas.values().any(user_limits::are_set);
        let limits_all = |quota: &Quota| quota.gpus.is_some() || quota.running_jobs.is_some();
        let mut admission = Self {
            now: *now,
            has_claims: counts_users || state.quotas.values().any(limits_all),
            counts_users,
            models: models::ModelUsage::of_jobs(state, state.running_except(left_out)),
            ..Self::default()
        };
        if left_out.is_some() {
            admission.arrays = arrays(state.running_except(left_out)).into();
        }
        if counts_users || left_out.is_some() {
            for job in state.running_except(left_out) {
                admission.count(workspace_of(&job.name), &job.user, 1, gpus_held(job));
            }
        } else if admission.has_claims {
            for (workspace, sum) in state.indexes.runs.by_workspace() {
                admission.count(workspace, "", sum.jobs, sum.gpus);
            }
        }
        let mut limited = state
            .quotas
            .iter()
            .filter(|(_, quota)| quota.gpu_hours.is_some())
            .peekable();
        if limited.peek().is_some() {
            let mut hours = Hours::new(state, now);
            for (name, quota) in limited {
                let used = hours.used(quota, name.strip_suffix("/quota"));
                admission.hours.insert(name.clone(), used);
            }
        }
        admission
    }

    /// Whether there is any limit that jobs can claim.
    pub(crate) fn has_claims(&self) -> bool {
        self.has_claims
    }

    /// The time of the plan.
    pub(crate) fn now(&self) -> &Timestamp {
        &self.now
    }

    /// Why the job may not start now, whatever waits before it. `gpus`: all that it would hold.
    pub(crate) fn admits(&self, state: &State, job: &Job, gpus: u32) -> Result<(), Reason> {
        self.within_array(state, job)?;
        self.allows(state, Request::of(job, gpus))
    }

    /// Why a job of the queue of `cluster` may not start now, beside what is kept for earlier jobs.
    pub(crate) fn admits_queued(
        &self,
        state: &State,
        cluster: &str,
        job: &SharedJob,
        gpus: u32,
    ) -> Result<(), Reason> {
        self.within_array(state, job.model())?;
        if state.quotas.is_empty() || self.admitted_sets.contains(&job.order_key().0) {
            return Ok(());
        }
        // A claim can wait for the quota of a set, which in turn waits for this job.
        if rejoins_set(job.model()) {
            return self.allows(state, Request::of(job.model(), gpus));
        }
        self.allows(
            state,
            Request::queued(state, (cluster, job.queue_key()), job, gpus),
        )
    }

    /// Why no job of a workspace with so many GPUs may start now, if none may.
    pub(crate) fn has_left(&self, state: &State, workspace: &str, gpus: u32) -> Result<(), Reason> {
        let request = Request {
            workspace,
            user: None,
            jobs: 1,
            gpus,
            turn: Turn::Outside,
        };
        self.allows(state, request)
    }

    /// Why the quotas do not allow this now.
    pub(crate) fn allows(&self, state: &State, request: Request<'_>) -> Result<(), Reason> {
        self.within_hours(state, request)?;
        let mut limits = request.limits(state);
        match limits.find_map(|limit| self.exceeded(&limit, request)) {
            Some(over) => Err(Reason::OverQuota(over)),
            None => Ok(()),
        }
    }

    /// Counts a job that is to start, or has just started.
    pub(crate) fn take(&mut self, job: &Job, gpus: u32) {
        if let Some(array) = job.array.as_ref().filter(|a| a.max_running_jobs > 0)
            && let Some(arrays) = self.arrays.get_mut()
        {
            *arrays.entry(array.uid.clone()).or_default() += 1;
        }
        if self.has_claims {
            self.count(workspace_of(&job.name), &job.user, 1, gpus.into());
        }
    }

    /// The same for a queued job, whose claims end.
    pub(crate) fn take_queued(&mut self, job: &SharedJob, gpus: u32) {
        self.take(job.model(), gpus);
        if self.has_claims && starts_with_set(job.model()) {
            self.admitted_sets.insert(job.order_key().0);
        }
        self.change_claims(job, |claims, key| claims.retain(|claim| claim.key != key));
    }

    /// Counts the jobs that start with this one in other clusters, before the first of its set is
    /// counted here. Later jobs would otherwise seem to have the quota that these need.
    pub(crate) fn take_elsewhere(
        &mut self,
        state: &State,
        job: &SharedJob,
        is_elsewhere: impl Fn(&Job) -> bool,
    ) {
        if !self.has_claims || self.admitted_sets.contains(&job.order_key().0) {
            return;
        }
        let jobs = state.indexes.sets.starting_with(job.model());
        let jobs = jobs.into_iter().flat_map(BTreeMap::values);
        for other in jobs.map(SharedJob::model).filter(|job| is_elsewhere(job)) {
            self.take(other, sets::most_gpus(state, other).unwrap_or(0));
        }
    }

    fn count(&mut self, workspace: &str, user: &str, jobs: u64, gpus: u64) {
        for whose in [workspace, TOTAL] {
            let account = self.accounts.entry(whose.to_owned()).or_default();
            let of_user = self
                .counts_users
                .then(|| account.users.entry(user.to_owned()).or_default());
            for tally in of_user.into_iter().chain([&mut account.all]) {
                tally.jobs.used += jobs;
                tally.gpus.used += gpus;
            }
        }
    }

    /// The limits of a running job that the running jobs exceed together.
    pub(crate) fn overdrawn(&self, state: &State, request: Request<'_>) -> Vec<OverQuota> {
        let used = |limit: &Limit<'_>| self.counter(limit).map_or(0, |counter| counter.used);
        let over = request
            .limits(state)
            .filter(|limit| used(limit) > limit.most.into());
        over.map(|limit| limit.over(used(&limit))).collect()
    }

    fn counter(&self, limit: &Limit<'_>) -> Option<&Counter> {
        let account = self.accounts.get(limit.account())?;
        let tally = match limit.user {
            Some(user) => account.users.get(user)?,
            None => &account.all,
        };
        Some(if limit.is_gpus {
            &tally.gpus
        } else {
            &tally.jobs
        })
    }

    /// The numbers, if the request does not fit this limit now.
    fn exceeded(&self, limit: &Limit<'_>, request: Request<'_>) -> Option<OverQuota> {
        let counter = self.counter(limit);
        let used = counter.map_or(0, |counter| counter.used);
        let Some(left) = u64::from(limit.most).checked_sub(used + u64::from(limit.wanted)) else {
            return Some(limit.over(used));
        };
        let claim = counter?.claim_before(request)?;
        // The names of jobs are not shown outside their workspace.
        let is_visible = workspace_of(&claim.job) == request.workspace;
        (u64::from(claim.amount) > left).then(|| OverQuota {
            kept: claim.amount.into(),
            kept_for: if is_visible {
                claim.job.clone()
            } else {
                String::new()
            },
            ..limit.over(used)
        })
    }

    pub(crate) fn within_hours(&self, state: &State, request: Request<'_>) -> Result<(), Reason> {
        if self.hours.is_empty() || request.gpus == 0 {
            return Ok(());
        }
        for quota in request.quotas(state) {
            let used = self.hours.get(quota.name.as_str()).copied().unwrap_or(0.0);
            if quota.gpu_hours.is_some_and(|limit| used >= limit) {
                return Err(Reason::OverQuota(OverQuota {
                    next_period: Some(period_end(quota, &self.now)),
                    ..over_hours(quota, used)
                }));
            }
        }
        Ok(())
    }

    fn within_array(&self, state: &State, job: &Job) -> Result<(), Reason> {
        if let Some(array) = job.array.as_ref().filter(|a| a.max_running_jobs > 0) {
            let arrays = self
                .arrays
                .get_or_init(|| arrays(state.running_except(None)));
            let running = arrays.get(array.uid.as_str()).copied().unwrap_or(0);
            if running >= array.max_running_jobs {
                return Err(Reason::ArrayLimit(ArrayLimit {
                    max_running_jobs: array.max_running_jobs,
                    running,
                }));
            }
        }
        Ok(())
    }
}

impl State {
    /// Jobs whose latest attempt has not ended.
    pub(crate) fn running_except(&self, left_out: Option<&Job>) -> impl Iterator<Item = &Job> {
        let jobs = (self.indexes.runs.names()).filter_map(|name| self.jobs.open(name));
        jobs.filter(move |job| left_out.is_none_or(|other| other.name != job.name))
    }
}

/// How many jobs run of each array that has a limit.
fn arrays<'a>(running: impl Iterator<Item = &'a Job>) -> BTreeMap<String, u32> {
    let mut arrays = BTreeMap::new();
    let limited = running.filter_map(|job| job.array.as_ref());
    for array in limited.filter(|array| array.max_running_jobs > 0) {
        *arrays.entry(array.uid.clone()).or_default() += 1;
    }
    arrays
}
