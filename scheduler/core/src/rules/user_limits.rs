//! The limits that a quota sets for users: how they are updated, which ones apply to a user, and
//! who may use high priority.

use trainyard_proto::v1::{Quota, SchedulingPriority, UserLimits};
use trainyard_shared::names::last_segment;

use crate::model::job::workspace_of;
use crate::model::outcome::Refusal;
use crate::rules::quota::quota_name;
use crate::state::State;

/// Paths of the limits for users in an update of a quota.
pub const PATHS: [&str; 6] = [
    "each_user.gpus",
    "each_user.running_jobs",
    "each_user.max_priority",
    "users.gpus",
    "users.running_jobs",
    "users.max_priority",
];

/// Paths of the limits for users that refuse a submission.
pub const SUBMISSION_LIMIT_PATHS: [&str; 4] = [
    "each_user.queued_jobs",
    "each_user.stored_mib",
    "users.queued_jobs",
    "users.stored_mib",
];

/// Copies the limit at one of [`PATHS`] or [`SUBMISSION_LIMIT_PATHS`] from `wanted`, and drops
/// entries that limit nothing.
pub(crate) fn update(quota: &mut Quota, wanted: &Quota, path: &str) {
    let copy = |current: Option<UserLimits>, wanted: UserLimits, field: &str| {
        let mut limits = current.unwrap_or_default();
        match field {
            "gpus" => limits.gpus = wanted.gpus,
            "running_jobs" => limits.running_jobs = wanted.running_jobs,
            "queued_jobs" => limits.queued_jobs = wanted.queued_jobs,
            "stored_mib" => limits.stored_mib = wanted.stored_mib,
            _ => limits.max_priority = wanted.max_priority,
        }
        (limits != UserLimits::default()).then_some(limits)
    };
    if let Some(field) = path.strip_prefix("each_user.") {
        quota.each_user = copy(quota.each_user, wanted.each_user.unwrap_or_default(), field);
    } else if let Some(field) = path.strip_prefix("users.") {
        for (user, limits) in &wanted.users {
            if let Some(limits) = copy(quota.users.remove(user), *limits, field) {
                quota.users.insert(user.clone(), limits);
            }
        }
    }
}

/// The GPUs and running jobs that a quota allows this user.
pub(crate) fn of(quota: &Quota, user: &str) -> (Option<u32>, Option<u32>) {
    let each = quota.each_user.unwrap_or_default();
    let own = quota.users.get(user).copied().unwrap_or_default();
    (
        own.gpus.or(each.gpus),
        own.running_jobs.or(each.running_jobs),
    )
}

/// Whether the quota limits GPUs or running jobs of any user.
pub(crate) fn are_set(quota: &Quota) -> bool {
    let mut all = quota.each_user.iter().chain(quota.users.values());
    all.any(|limits| limits.gpus.is_some() || limits.running_jobs.is_some())
}

impl State {
    /// Refuses a priority that `user` may not give to the job `name`. The caller exempts operators,
    /// since it alone knows all of them.
    ///
    /// # Errors
    /// The limit, and who can change it.
    pub fn check_priority(
        &self,
        name: &str,
        user: &str,
        priority: SchedulingPriority,
    ) -> Result<(), Refusal> {
        if priority != SchedulingPriority::High {
            return Ok(());
        }
        let workspace = workspace_of(name);
        let quotas = [Some(workspace), None].map(|it| self.quotas.get(&quota_name(it)));
        let own = quotas
            .iter()
            .flatten()
            .filter_map(|quota| quota.users.get(user));
        let each = quotas
            .iter()
            .flatten()
            .filter_map(|quota| quota.each_user.as_ref());
        let mut set = own.chain(each).map(UserLimits::max_priority);
        match set.find(|max| *max != SchedulingPriority::Unspecified) {
            None | Some(SchedulingPriority::High) => Ok(()),
            Some(_) => {
                let workspace = last_segment(workspace);
                let message = format!(
                    "the maximum priority of {user} in workspace {workspace} is normal; submit the job with that, or ask an operator to run \
                     `trainyard usage quota set -w {workspace} --user {user} --max-priority high`"
                );
                Err(Refusal::invalid_field(name, "schedulingPriority", message))
            }
        }
    }
}
