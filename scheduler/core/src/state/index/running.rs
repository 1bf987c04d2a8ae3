//! Totals of running jobs, updated as attempts start and end. Every plan needs them for queue order
//! and quotas.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::has_ended;

use crate::model::allocation_periods;
use crate::model::job::{cluster_of, gpus_blocked, gpus_held, open_attempt, workspace_of};
use crate::model::maps::edit_nested;
use crate::model::outcome::AttemptTurn;

/// Attempts that have not ended.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RunningJobs {
    /// What is counted of each job.
    jobs: BTreeMap<Arc<str>, Counted>,
    /// By cluster and user.
    users: BTreeMap<String, Sums>,
    workspaces: Sums,
    turns: Turns,
}

/// The starts and ends of attempts that have not been collected yet. They are not part of the
/// state.
#[derive(Debug, Clone, Default)]
struct Turns(Vec<AttemptTurn>);

impl PartialEq for Turns {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// By name of a user or workspace.
pub(crate) type Sums = BTreeMap<Arc<str>, Sum>;

#[derive(Debug, Clone, Copy, PartialEq)]
struct Counted {
    gpus: u64,
    /// Its parts of the fields of [`Sum`] with these names.
    charged_gpus: u64,
    since: i128,
    job: Standing,
}

/// How a job stands whose attempt has not ended.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Standing {
    Running,
    /// It waits for the next attempt.
    Queued,
    /// It has its result.
    Over,
}

/// What several jobs hold together.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Sum {
    pub(crate) jobs: u64,
    pub(crate) gpus: u64,
    /// The same for fair share, where a job without GPUs counts as one GPU.
    pub(crate) charged_gpus: u64,
    /// Those of the jobs that are queued again already.
    pub(crate) queued: u64,
    /// Those that have their result already.
    pub(crate) over: u64,
    /// Charged GPUs × seconds from 1970 to their starts. For an elastic attempt: to its last change
    /// of size, less the GPU-seconds until then.
    since: i128,
}

impl Sum {
    /// GPU-seconds that they have had by the end of this second.
    pub(crate) fn gpu_seconds(&self, now: i64) -> f64 {
        let all = i128::from(self.charged_gpus) * (i128::from(now) + 1) - self.since;
        all.max(0) as f64
    }

    fn change(&mut self, before: Option<Counted>, now: Option<Counted>) {
        if let Some(now) = now {
            self.jobs += 1;
            self.gpus += now.gpus;
            self.charged_gpus += now.charged_gpus;
            self.queued += u64::from(now.job == Standing::Queued);
            self.over += u64::from(now.job == Standing::Over);
            self.since += now.since;
        }
        if let Some(before) = before {
            self.jobs -= 1;
            self.gpus -= before.gpus;
            self.charged_gpus -= before.charged_gpus;
            self.queued -= u64::from(before.job == Standing::Queued);
            self.over -= u64::from(before.job == Standing::Over);
            self.since -= before.since;
        }
    }
}

impl Counted {
    /// `None`: nothing of the job runs.
    fn of(job: &Job) -> Option<Self> {
        let attempt = open_attempt(job)?;
        let start = i128::from(attempt.start_time.unwrap_or_default().seconds);
        let gpus = gpus_held(job);
        let mut charged_gpus = gpus.max(1);
        let mut since = i128::from(charged_gpus) * start;
        for (ms, period) in allocation_periods::of(attempt) {
            let held = allocation_periods::gpus(period);
            let held = held.saturating_add(gpus_blocked(job, held)).max(1);
            let added = i128::from(held) - i128::from(charged_gpus);
            since += added * (start + i128::from(ms.start / 1_000));
            charged_gpus = held.into();
        }
        Some(Self {
            gpus,
            charged_gpus,
            since,
            job: match job.execution_state() {
                ExecutionState::Queued => Standing::Queued,
                _ if has_ended(job) => Standing::Over,
                _ => Standing::Running,
            },
        })
    }
}

impl RunningJobs {
    /// Of all these jobs, in order of name.
    pub(crate) fn of<'a>(jobs: impl Iterator<Item = (&'a Arc<str>, &'a Job)>) -> Self {
        let mut runs = Self::default();
        let mut users: HashMap<(&str, &str), Sum, FixedState> = HashMap::default();
        let mut workspaces: HashMap<&str, Sum, FixedState> = HashMap::default();
        let counted = jobs.filter_map(|(name, job)| {
            let counted = Counted::of(job)?;
            let user = users.entry((cluster_of(job), &job.user));
            user.or_default().change(None, Some(counted));
            let workspace = workspaces.entry(workspace_of(name));
            workspace.or_default().change(None, Some(counted));
            Some((Arc::clone(name), counted))
        });
        runs.jobs = counted.collect();
        for ((cluster, user), sum) in users {
            let users = runs.users.entry(cluster.to_owned()).or_default();
            users.insert(user.into(), sum);
        }
        let workspaces = workspaces.into_iter();
        runs.workspaces = workspaces.map(|(name, sum)| (name.into(), sum)).collect();
        runs
    }

    /// By user, on one cluster.
    pub(crate) fn on(&self, cluster: &str) -> Option<&Sums> {
        self.users.get(cluster)
    }

    /// By workspace.
    pub(crate) fn by_workspace(&self) -> &Sums {
        &self.workspaces
    }

    /// The name of a job's user, shared among their running jobs on the cluster.
    pub(crate) fn user(&self, job: &Job) -> Arc<str> {
        let known = self
            .on(cluster_of(job))
            .and_then(|users| users.get_key_value(job.user.as_str()));
        known.map_or_else(|| job.user.as_str().into(), |(user, _)| Arc::clone(user))
    }

    /// Names of the jobs.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.jobs.keys()
    }

    /// Whether the latest attempt of the job has not ended.
    pub(crate) fn contains(&self, job: &str) -> bool {
        self.jobs.contains_key(job)
    }

    /// What became of attempts since this was last asked.
    pub(crate) fn take_turns(&mut self) -> Vec<AttemptTurn> {
        std::mem::take(&mut self.turns.0)
    }

    /// Takes note of a job after any change of it. Returns whether its attempt has ended with that.
    pub(crate) fn update(&mut self, name: &Arc<str>, job: &Job) -> bool {
        self.set(name, job, Counted::of(job))
    }

    /// Takes a job out.
    pub(crate) fn remove(&mut self, name: &Arc<str>, job: &Job) {
        self.set(name, job, None);
    }

    fn set(&mut self, name: &Arc<str>, job: &Job, counted: Option<Counted>) -> bool {
        let before = match counted {
            Some(counted) => self.jobs.insert(Arc::clone(name), counted),
            None => self.jobs.remove(name),
        };
        if before == counted {
            return false;
        }
        match (before, counted) {
            (None, Some(_)) => self.turns.0.push(AttemptTurn::Began {
                waited: waited(job),
            }),
            (Some(_), None) => {
                let outcome = job.attempts.last().map(|attempt| attempt.outcome());
                let ended = AttemptTurn::Ended(outcome.unwrap_or_default());
                self.turns.0.push(ended);
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
        self.count(name, job, before, counted);
        counted.is_none()
    }

    fn count(&mut self, name: &str, job: &Job, before: Option<Counted>, now: Option<Counted>) {
        edit_nested(&mut self.users, cluster_of(job), |users| {
            change(users, &job.user, before, now);
        });
        change(&mut self.workspaces, workspace_of(name), before, now);
    }
}

/// How long a job waited for its latest attempt: since it was submitted, or since the attempt
/// before had ended.
fn waited(job: &Job) -> Duration {
    let mut latest = job.attempts.iter().rev();
    let start = latest.next().and_then(|attempt| attempt.start_time);
    let since = latest.next().and_then(|attempt| attempt.end_time);
    let nanos = |time: Option<Timestamp>| {
        let time = time.unwrap_or_default();
        i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos)
    };
    let waited = nanos(start) - nanos(since.or(job.creation_time));
    Duration::from_nanos(u64::try_from(waited.max(0)).unwrap_or(u64::MAX))
}

fn change(sums: &mut Sums, key: &str, before: Option<Counted>, now: Option<Counted>) {
    match sums.get_mut(key) {
        Some(sum) => {
            sum.change(before, now);
            if sum.jobs == 0 {
                sums.remove(key);
            }
        }
        None => {
            let mut sum = Sum::default();
            sum.change(before, now);
            sums.insert(key.into(), sum);
        }
    }
}
