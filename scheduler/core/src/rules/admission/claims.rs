//! The first waiting job under a limit on GPUs or running jobs has a *claim* on that limit: later
//! jobs can use only what the claim leaves. A job claims limits from the narrowest (its user's) to
//! the widest (the site's), and stops at the first limit that blocks it. So a user at their own
//! limit blocks no other user, and a workspace at its limit blocks no other workspace.
//! `placement::queue::quota_claims` finds the first jobs. `apply` verifies only usage and ignores
//! claims.

use super::{Admission, Claim, Counter, Limit, Request};
use crate::model::job::{QueueKey, has_several_clusters, workspace_of};
use crate::rules::admission::sets::claim_key;
use crate::rules::quota::TOTAL;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

impl Admission {
    /// Notes that the walk has come to a job that does not start, which claims what no earlier job
    /// of its cluster has. `gpus`: `None` if it cannot run, judged by its shape. `is_ready` judges
    /// the job itself, and is asked only if there is something to claim.
    pub(crate) fn claim(
        &mut self,
        state: &State,
        cluster: &str,
        job: &SharedJob,
        rank: QueueKey,
        gpus: Option<u32>,
        is_ready: impl FnOnce() -> bool,
    ) {
        self.change_claims(job, |claims, key| {
            for claim in claims
                .iter_mut()
                .filter(|it| it.key == key && it.cluster == cluster)
            {
                claim.is_passed = true;
            }
        });
        let Some(gpus) = gpus.filter(|_| self.within_array(state, job.model()).is_ok()) else {
            return;
        };
        let unclaimed = self.unclaimed(
            state,
            cluster,
            Request::queued(state, (cluster, rank), job, gpus),
        );
        if unclaimed.is_empty() || !is_ready() {
            return;
        }
        for limit in unclaimed {
            let account = self.accounts.entry(limit.account().to_owned()).or_default();
            let tally = match limit.user {
                Some(user) => account.users.entry(user.to_owned()).or_default(),
                None => &mut account.all,
            };
            let Counter { claims, .. } = if limit.is_gpus {
                &mut tally.gpus
            } else {
                &mut tally.jobs
            };
            let claim = Claim {
                job: job.name().to_owned(),
                key: claim_key(job),
                cluster: cluster.to_owned(),
                rank,
                amount: limit.wanted,
                is_passed: true,
                user_elsewhere: has_several_clusters(job.model()).then(|| job.model().user.clone()),
            };
            claims.insert(claims.partition_point(|it| it.rank <= rank), claim);
        }
    }

    /// Whether such a job of `cluster` would claim anything.
    pub(crate) fn would_claim(&self, state: &State, cluster: &str, request: Request<'_>) -> bool {
        !self.unclaimed(state, cluster, request).is_empty()
    }

    /// Keeps the claims for a new walk through the queues.
    pub(crate) fn rewind(&mut self) {
        let accounts = self.accounts.values_mut();
        for tally in accounts.flat_map(|it| it.users.values_mut().chain([&mut it.all])) {
            for claim in tally.jobs.claims.iter_mut().chain(&mut tally.gpus.claims) {
                claim.is_passed = false;
            }
        }
    }

    /// The limits that such a job may claim and that no job of its cluster has claimed.
    fn unclaimed<'a>(
        &self,
        state: &'a State,
        cluster: &str,
        request: Request<'a>,
    ) -> Vec<Limit<'a>> {
        let limits = request.limits(state);
        let is_free = |limit: &Limit<'_>| {
            self.counter(limit)
                .is_none_or(|it| it.claim_on(cluster).is_none())
        };
        if !limits.clone().any(|limit| is_free(&limit))
            || limits.clone().any(|limit| limit.wanted > limit.most)
            || self.within_hours(state, request).is_err()
        {
            return Vec::new();
        }
        let mut found = Vec::new();
        let mut blocking = None;
        for limit in limits {
            let scope = (&limit.quota.name, limit.user);
            if blocking.is_some_and(|blocking| blocking != scope) {
                break;
            }
            if self.exceeded(&limit, request).is_some() {
                blocking = Some(scope);
            }
            if is_free(&limit) {
                found.push(limit);
            }
        }
        found
    }

    /// Changes each list of claims that the job may be in.
    pub(super) fn change_claims(
        &mut self,
        job: &SharedJob,
        change: impl Fn(&mut Vec<Claim>, QueueKey),
    ) {
        let model = job.model();
        for whose in [workspace_of(&model.name), TOTAL] {
            let Some(account) = self.accounts.get_mut(whose) else {
                continue;
            };
            for tally in account
                .users
                .get_mut(&model.user)
                .into_iter()
                .chain([&mut account.all])
            {
                change(&mut tally.jobs.claims, claim_key(job));
                change(&mut tally.gpus.claims, claim_key(job));
            }
        }
    }
}
