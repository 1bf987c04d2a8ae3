//! Bounds what one user can put into the state, which every scheduler keeps in memory: queued jobs,
//! their bytes, and experiments.
//!
//! A limit refuses only new requests. It never stops or deletes a job, and never keeps a job from
//! being queued again automatically.

use std::ops::Bound;

use prost::Message;
use trainyard_proto::v1::{Job, JobSize, JobSpec, UserLimits};
use trainyard_shared::job::sweep;
use trainyard_shared::names::last_segment;
use trainyard_shared::validate::MAX_RESOURCE_BYTES;
use trainyard_store::v1::command::Kind;

use crate::model::job::workspace_of;
use crate::model::levels::Feature;
use crate::model::outcome::{Refusal, RefusalKind};
use crate::rules::quota::quota_name;
use crate::state::State;
use crate::state::index::user_totals::Amount;

const MIB: u64 = 1 << 20;
/// Most experiments of a workspace.
const MAX_EXPERIMENTS: usize = 100_000;

impl State {
    /// The size of each job that a command creates. `rows`: the parameters of an array's jobs;
    /// empty for a single job.
    pub(crate) fn job_size(
        &self,
        spec: &JobSpec,
        secrets: &[u8],
        rows: &[sweep::Values],
    ) -> Option<JobSize> {
        if !self.level.has(Feature::SUBMISSION_LIMITS) {
            return None;
        }
        let spec_bytes = match rows {
            [] => spec.encoded_len(),
            rows => member_bytes(spec, rows),
        };
        let secret_bytes = secrets.len().div_ceil(rows.len().max(1));
        Some(JobSize {
            spec_bytes: u32::try_from(spec_bytes).unwrap_or(u32::MAX),
            secret_bytes: u32::try_from(secret_bytes).unwrap_or(u32::MAX),
        })
    }

    /// Refuses more queued jobs or bytes than the limits of the job's user allow. `job` is the job,
    /// or the template of an array.
    pub(super) fn admit_for_user(&self, job: &Job, wanted: Amount) -> Result<(), Refusal> {
        for workspace in [Some(workspace_of(&job.name)), None] {
            let limits = self.submission_limits(&job.user, workspace);
            let used = self.indexes.user_totals.of(&job.user, workspace);
            let checks = [
                (
                    Limit::QueuedJobs,
                    limits
                        .queued_jobs
                        .filter(|_| wanted.queued_jobs > 0)
                        .map(u64::from),
                ),
                (
                    Limit::Bytes,
                    limits.stored_mib.map(|mib| u64::from(mib) * MIB),
                ),
            ];
            for (limit, most) in checks {
                let (used, wanted) = (limit.of(used), limit.of(wanted));
                if let Some(most) = most.filter(|most| used.saturating_add(wanted) > *most) {
                    return Err(limit.refusal(job, workspace, [most, used, wanted]));
                }
            }
        }
        Ok(())
    }

    /// A cheap estimate of whether a limit of its user refuses this command, so that it can be
    /// checked before it enters the log.
    pub fn may_exceed_user_limits(&self, kind: &Kind) -> bool {
        let (job, secrets, swept) = match kind {
            Kind::CreateJob(create) => (&create.job, &create.secrets, None),
            Kind::CreateJobArray(create) => (&create.job, &create.secrets, create.sweep.as_ref()),
            _ => return false,
        };
        let Some((job, spec)) = job.as_ref().and_then(|job| Some((job, job.spec.as_ref()?))) else {
            return false;
        };
        let jobs = swept.map_or(1, |swept| sweep::size_of(spec, swept).unwrap_or(1));
        let mut wanted = Amount::submitted(jobs, self.job_size(spec, &[], &[]));
        wanted.bytes = wanted.bytes.saturating_add(secrets.len() as u64);
        self.admit_for_user(job, wanted).is_err()
    }

    /// A value for the user overrides one for each user, which in the site's quota overrides the
    /// schedulers' setting.
    fn submission_limits(&self, user: &str, workspace: Option<&str>) -> UserLimits {
        let quota = self.quotas.get(&quota_name(workspace));
        let own = quota.and_then(|quota| quota.users.get(user).copied());
        let each = quota.and_then(|quota| quota.each_user);
        let (own, each) = (own.unwrap_or_default(), each.unwrap_or_default());
        let site = self.site_settings.filter(|_| workspace.is_none());
        let site = site.unwrap_or_default();
        let setting = |value: u32| (value > 0).then_some(value);
        UserLimits {
            queued_jobs: (own.queued_jobs.or(each.queued_jobs)).or(setting(site.user_queued_jobs)),
            stored_mib: (own.stored_mib.or(each.stored_mib)).or(setting(site.user_stored_mib)),
            ..UserLimits::default()
        }
    }

    /// Refuses the new experiment `name` if its workspace has too many.
    pub(crate) fn admit_experiment(&self, name: &str) -> Result<(), Refusal> {
        if !self.level.has(Feature::SUBMISSION_LIMITS) || self.experiments.len() < MAX_EXPERIMENTS {
            return Ok(());
        }
        let workspace = workspace_of(name);
        // `0` is the character after `/`.
        let (first, end) = (format!("{workspace}/"), format!("{workspace}0"));
        let range = (Bound::Included(first), Bound::Excluded(end));
        if self.experiments.range(range).count() < MAX_EXPERIMENTS {
            return Ok(());
        }
        let text = format!(
            "{workspace} has {MAX_EXPERIMENTS} experiments, which is the limit; use one of them, or ask an owner of the workspace to \
             delete some"
        );
        Err(Refusal::new(RefusalKind::ResourceExhausted, name, text))
    }
}

/// The bytes of an array's job with the longest value of every parameter. The variables without a
/// parameter are stored only once.
fn member_bytes(spec: &JobSpec, rows: &[sweep::Values]) -> usize {
    let mut longest = sweep::Values::new();
    for (name, value) in rows.iter().flatten() {
        if longest
            .get(name)
            .is_none_or(|known| known.len() < value.len())
        {
            longest.insert(name.clone(), value.clone());
        }
    }
    let mut own = spec.clone();
    own.environment_variables.retain(|variable| {
        variable.name.contains(sweep::PREFIX) || variable.value.contains(sweep::PREFIX)
    });
    let shared = spec.encoded_len().saturating_sub(own.encoded_len());
    let filled = sweep::Template::new(&own).fill(&longest);
    // No job of the array is larger than this, or the array is refused.
    let own = filled.map_or(MAX_RESOURCE_BYTES, |filled| filled.encoded_len());
    own.min(MAX_RESOURCE_BYTES) + shared.div_ceil(rows.len().max(1))
}

#[derive(Debug, Clone, Copy)]
enum Limit {
    QueuedJobs,
    Bytes,
}

impl Limit {
    fn of(self, amount: Amount) -> u64 {
        match self {
            Self::QueuedJobs => amount.queued_jobs,
            Self::Bytes => amount.bytes,
        }
    }

    fn refusal(self, job: &Job, workspace: Option<&str>, amounts: [u64; 3]) -> Refusal {
        let (user, [most, used, wanted]) = (&job.user, amounts);
        let (place, scope) = match workspace.map(last_segment) {
            Some(id) => (format!(" in workspace {id}"), format!(" -w {id}")),
            None => (String::new(), String::new()),
        };
        let (limit_name, flag, problem) = match self {
            Self::QueuedJobs => (
                "queuedJobs",
                "--queued-jobs COUNT",
                format!(
                    "the limit on queued jobs of {user}{place} is {most}: {used} queued, {wanted} more requested; wait until some \
                     have started, cancel some"
                ),
            ),
            Self::Bytes => (
                "storedBytes",
                "--stored-mib MIB",
                format!(
                    "the limit on the size of the jobs of {user}{place}, with their scripts and variables, is {} MiB: {} KiB stored, \
                     {} KiB more requested; wait until some have finished, delete some",
                    most / MIB,
                    used.div_ceil(1024),
                    wanted.div_ceil(1024),
                ),
            ),
        };
        let text = format!(
            "{problem}, or ask an operator to run `trainyard usage quota set{scope} --user {user} {flag}`"
        );
        let mut refusal = Refusal::new(RefusalKind::ResourceExhausted, &job.name, text);
        refusal.facts = vec![
            ("quota", quota_name(workspace)),
            ("limitName", limit_name.to_owned()),
            ("used", used.to_string()),
            ("limit", most.to_string()),
            ("wanted", wanted.to_string()),
            ("user", user.clone()),
        ];
        refusal
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::Experiment;

    use super::*;

    #[test]
    fn a_workspace_has_a_bounded_number_of_experiments() {
        let mut state = State {
            level: Feature::SUBMISSION_LIMITS.level(),
            ..State::default()
        };
        for number in 0..MAX_EXPERIMENTS {
            let name = format!("workspaces/a/experiments/e{number}");
            assert!(state.admit_experiment(&name).is_ok());
            state.experiments.insert(name, Experiment::default());
        }
        assert!(
            state
                .admit_experiment("workspaces/a/experiments/x")
                .is_err()
        );
        assert!(
            state
                .admit_experiment("workspaces/a1/experiments/x")
                .is_ok()
        );
    }
}
