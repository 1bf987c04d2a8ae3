//! Updates quotas.

use trainyard_shared::names::QuotaName;
use trainyard_shared::validate;
use trainyard_store::v1::UpdateQuota;

use crate::apply::context::{Applied, Context, check_etag, parse, paths_of, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::user_limits;
use crate::state::State;

impl State {
    /// Removes the limits that were set for a user who is being deleted, so that a new user of that
    /// name does not inherit them.
    pub(super) fn delete_limits_of(&mut self, context: &mut Context, user: &str) {
        if !self.level.has(Feature::SUBMISSION_LIMITS) {
            return;
        }
        let with_user = self.quotas.values().filter(|quota| {
            let mut models = quota.gpu_models.values();
            quota.users.contains_key(user) || models.any(|limits| limits.users.contains_key(user))
        });
        for mut quota in with_user.cloned().collect::<Vec<_>>() {
            quota.users.remove(user);
            for limits in quota.gpu_models.values_mut() {
                limits.users.remove(user);
            }
            quota.etag = context.etag();
            self.quotas.insert(quota.name.clone(), quota);
            self.follow_quotas();
            context.changed(Change::Placement);
        }
    }

    pub(super) fn update_quota(&mut self, context: &mut Context, command: &UpdateQuota) -> Applied {
        let wanted = required(&command.quota, "quota")?;
        let parsed = parse::<QuotaName>(&wanted.name)?;
        let name = parsed.to_string();
        if let Some(workspace) = parsed.workspace() {
            self.parent_workspace(&workspace)?;
        }
        let mut quota = self.quota(&name);
        check_etag(&name, &wanted.etag, &quota.etag)?;
        let paths = paths_of(&command.update_mask);
        if paths.is_empty() {
            let text = "contains no limit; specify the limits to change";
            return Err(Refusal::invalid_field(&name, "updateMask", text));
        }
        for path in paths {
            match path.as_str() {
                "clusters" => quota.clusters = wanted.clusters,
                "nodes" => quota.nodes = wanted.nodes,
                "gpus" => quota.gpus = wanted.gpus,
                "gpu_models" if self.level.has(Feature::MODEL_QUOTAS) => {
                    quota.gpu_models.clone_from(&wanted.gpu_models);
                }
                "running_jobs" | "runningJobs" => quota.running_jobs = wanted.running_jobs,
                "queued_jobs" | "queuedJobs" => quota.queued_jobs = wanted.queued_jobs,
                "gpu_hours" | "gpuHours" => quota.gpu_hours = wanted.gpu_hours,
                "gpu_hours_period" | "gpuHoursPeriod" => {
                    quota.gpu_hours_period = wanted.gpu_hours_period;
                }
                path if user_limits::PATHS.contains(&path)
                    || user_limits::SUBMISSION_LIMIT_PATHS.contains(&path) =>
                {
                    user_limits::update(&mut quota, wanted, path);
                }
                other => {
                    let text = format!(
                        "{other} is not a limit; use clusters, nodes, gpus, running_jobs, queued_jobs, gpu_hours or gpu_hours_period"
                    );
                    return Err(Refusal::invalid_field(&name, "updateMask", text));
                }
            }
        }
        let violations = validate::quota(&quota);
        if !violations.is_empty() {
            return Err(Refusal::invalid(&name, violations));
        }
        quota.etag = context.etag();
        self.quotas.insert(name, quota.clone());
        self.follow_quotas();
        context.changed(Change::Placement);
        Ok(Reply::Quota(quota))
    }
}
