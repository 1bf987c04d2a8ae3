//! The limits on GPUs of one model. Unlike the other limits, they depend on where a job starts: a
//! job that would exceed one can still use the nodes of other models.

use std::collections::BTreeMap;
use std::sync::Arc;

use trainyard_proto::v1::{Cluster, Job, JobSpec, Node, OverQuota};
use trainyard_shared::job::hardware::{Requirements, is_model};
use trainyard_store::v1::StartNode;

use crate::model::job::{QueueKey, charged_on, workspace_of};
use crate::state::State;

/// The quota's name, the model, and the user of a limit for users.
type Key = (String, String, String);

/// What counts against the limits. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ModelUsage {
    is_limited: bool,
    used: Arc<BTreeMap<Key, u64>>,
    claims: Arc<BTreeMap<Key, Claim>>,
}

/// The GPUs that later jobs must leave for the first job that needs a model.
#[derive(Debug, Clone)]
struct Claim {
    job: String,
    cluster: String,
    rank: QueueKey,
    gpus: u32,
    /// Whether the walk through its cluster's queue has come to it.
    is_passed: bool,
}

/// The cluster and the rank of a queued job. `None` for a job that respects no claim.
pub(crate) type Turn<'a> = Option<(&'a str, QueueKey)>;

impl Claim {
    fn binds(&self, turn: Turn<'_>) -> bool {
        turn.is_some_and(|(cluster, rank)| {
            rank != self.rank
                && if cluster == self.cluster {
                    self.is_passed
                } else {
                    self.rank < rank
                }
        })
    }
}

/// The limits of a job with their maximums, the narrowest first.
fn limits(state: &State, job: &Job) -> Vec<(Key, u32)> {
    let own = format!("{}/quota", workspace_of(&job.name));
    let quotas = [own.as_str(), "quota"].map(|name| state.quotas.get(name));
    let (mut of_user, mut of_all) = (Vec::new(), Vec::new());
    for quota in quotas.into_iter().flatten() {
        for (model, limits) in &quota.gpu_models {
            let key = |user: &str| (quota.name.clone(), model.clone(), user.to_owned());
            let own = limits.users.get(&job.user).copied().or(limits.each_user);
            let own = own.filter(|_| !job.user.is_empty());
            of_user.extend(own.map(|most| (key(&job.user), most)));
            of_all.extend(limits.gpus.map(|most| (key(""), most)));
        }
    }
    [of_user, of_all].concat()
}

/// Whether the node has a GPU of the model, in service or not.
pub(crate) fn has_model(node: &Node, model: &str) -> bool {
    node.inventory.iter().any(|inventory| {
        let withheld = inventory.withheld_gpus.iter().flat_map(|it| &it.gpu);
        let mut gpus = inventory.gpus.iter().chain(withheld);
        gpus.any(|gpu| is_model(&gpu.model, model))
    })
}

impl ModelUsage {
    /// What these running jobs use.
    pub(crate) fn of_jobs<'a>(state: &State, running: impl Iterator<Item = &'a Job>) -> Self {
        let mut usage = Self::idle(state);
        if !usage.is_limited {
            return usage;
        }
        for job in running {
            let parts = job.attempts.last().into_iter().flat_map(|it| &it.nodes);
            usage.take_parts(state, job, parts.map(|part| (&part.node, &part.gpus)));
        }
        usage
    }

    /// As if nothing ran.
    pub(crate) fn idle(state: &State) -> Self {
        Self {
            is_limited: state.quotas.values().any(|it| !it.gpu_models.is_empty()),
            ..Self::default()
        }
    }

    /// Whether no quota names a model.
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_limited
    }

    /// One node of each model that the cluster may hold; none if no quota names a model.
    pub(crate) fn samples<'a>(&self, state: &'a State, cluster: &Cluster) -> Vec<&'a Node> {
        if !self.is_limited {
            return Vec::new();
        }
        let nodes = state
            .nodes
            .values()
            .filter(|node| state.fit(cluster, node).is_ok());
        let with_model =
            nodes.filter_map(|node| Some((&node.inventory.as_ref()?.gpus.first()?.model, node)));
        with_model
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect()
    }

    /// The GPUs that count against a quota's limit for all jobs together.
    pub(crate) fn used(&self, quota: &str, model: &str) -> u64 {
        let key = (quota.to_owned(), model.to_owned(), String::new());
        self.used.get(&key).copied().unwrap_or(0)
    }

    /// Each limit of the job, as if it asked for `gpus` of that model.
    pub(crate) fn of(&self, state: &State, job: &Job, gpus: u32, turn: Turn<'_>) -> Vec<OverQuota> {
        if !self.is_limited || gpus == 0 {
            return Vec::new();
        }
        let describe = |(key, most): (Key, u32)| {
            let kept = self.claims.get(&key).filter(|claim| claim.binds(turn));
            // The names of jobs are not shown outside their workspace.
            let first = kept.filter(|claim| workspace_of(&claim.job) == workspace_of(&job.name));
            OverQuota {
                limit_name: "gpus".to_owned(),
                wanted: gpus.into(),
                used: self.used.get(&key).copied().unwrap_or(0) as f64,
                limit: most.into(),
                kept: kept.map_or(0.0, |claim| claim.gpus.into()),
                kept_for: first.map(|claim| claim.job.clone()).unwrap_or_default(),
                next_period: None,
                quota: key.0,
                gpu_model: key.1,
                user: key.2,
            }
        };
        limits(state, job).into_iter().map(describe).collect()
    }

    /// The limits that do not allow the job `gpus` more, the narrowest first.
    pub(crate) fn exceeded(
        &self,
        state: &State,
        job: &Job,
        gpus: u32,
        turn: Turn<'_>,
    ) -> Vec<OverQuota> {
        let mut all = self.of(state, job, gpus, turn);
        all.retain(|limit| left(limit) < limit.wanted);
        all
    }

    /// The first of the [`samples`](Self::samples) that suit the job on which it may have `gpus`
    /// more. The outer `None`: no sample suits it, so they say nothing.
    pub(crate) fn first_open<'a>(
        &self,
        state: &State,
        job: &Job,
        gpus: u32,
        samples: &[&'a Node],
    ) -> Option<Option<&'a Node>> {
        samples.first()?;
        let (requirements, exceeded) = (
            Requirements::of(job.spec.as_ref()?),
            self.exceeded(state, job, gpus, None),
        );
        let mut suitable = samples
            .iter()
            .copied()
            .filter(|node| requirements.allow(node))
            .peekable();
        suitable.peek()?;
        Some(suitable.find(|node| {
            !exceeded
                .iter()
                .any(|limit| has_model(node, &limit.gpu_model))
        }))
    }

    /// Whether the job may start on these nodes.
    pub(crate) fn admits(
        &self,
        state: &State,
        (job, spec): (&Job, &JobSpec),
        parts: &[StartNode],
    ) -> bool {
        self.of(state, job, 1, None).iter().all(|limit| {
            let counts = |part: &&StartNode| {
                let node = state.nodes.get(&part.node);
                node.is_some_and(|node| has_model(node, &limit.gpu_model))
            };
            let gpus = parts
                .iter()
                .filter(counts)
                .map(|it| charged_on(spec, &it.gpus));
            f64::from(gpus.sum::<u32>()) <= left(limit)
        })
    }

    /// Makes later jobs leave room for a job under this limit, unless they do so for an earlier job
    /// of its cluster, or for a job of another cluster that ranks before it.
    pub(crate) fn claim(
        &mut self,
        job: &str,
        (cluster, rank): (&str, QueueKey),
        limit: &OverQuota,
    ) {
        let key = (
            limit.quota.clone(),
            limit.gpu_model.clone(),
            limit.user.clone(),
        );
        if self
            .claims
            .get(&key)
            .is_none_or(|other| other.cluster != cluster && rank < other.rank)
        {
            let claim = Claim {
                job: job.to_owned(),
                cluster: cluster.to_owned(),
                rank,
                gpus: limit.wanted as u32,
                is_passed: false,
            };
            Arc::make_mut(&mut self.claims).insert(key, claim);
        }
    }

    /// Notes that the walk has come to the job with this rank. Its claims end if it starts.
    pub(crate) fn pass(&mut self, rank: QueueKey, starts: bool) {
        if self.claims.values().any(|claim| claim.rank == rank) {
            Arc::make_mut(&mut self.claims).retain(|_, claim| {
                claim.is_passed |= claim.rank == rank;
                claim.rank != rank || !starts
            });
        }
    }

    /// Counts a job's GPUs on these nodes.
    pub(crate) fn take_parts<'a>(
        &mut self,
        state: &State,
        job: &Job,
        parts: impl Iterator<Item = (&'a String, &'a Vec<u32>)>,
    ) {
        let Some(spec) = job.spec.as_ref().filter(|_| self.is_limited) else {
            return;
        };
        for (node, gpus) in parts {
            if let Some(node) = state.nodes.get(node) {
                self.take(state, job, node, charged_on(spec, gpus));
            }
        }
    }

    /// Counts `gpus` of a job on one node.
    pub(crate) fn take(&mut self, state: &State, job: &Job, node: &Node, gpus: u32) {
        if !self.is_limited {
            return;
        }
        for (key, _) in limits(state, job) {
            if has_model(node, &key.1) {
                *Arc::make_mut(&mut self.used).entry(key).or_default() += u64::from(gpus);
            }
        }
    }
}

/// The GPUs that a limit has left.
pub(crate) fn left(limit: &OverQuota) -> f64 {
    (limit.limit - limit.used - limit.kept).max(0.0)
}
