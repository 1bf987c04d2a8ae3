//! The options of `trainyard cluster update` for jobs whose GPUs are idle.

use clap::Args;
use prost_types::Duration;
use trainyard_proto::v1::{Cluster, IdleExemption, IdleGpuPolicy, ListUsersRequest};
use trainyard_shared::job::idle_gpus::warning_seconds;
use trainyard_shared::names::{JobName, UserName, WorkspaceName};
use trainyard_shared::text::duration;

use super::request::Update;
use crate::api::errors::is_not_found;
use crate::args::limit::{Limit, time_limit};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::warn;
use crate::output::table::Details;

#[derive(Debug, Args)]
#[command(next_help_heading = "Idle GPUs (for operators)")]
pub(super) struct IdleArgs {
    /// Stop a job whose GPUs have all been idle for this long, such as 2h, if a queued job needs
    /// them [default: never]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    idle_timeout: Option<Limit<Duration>>,
    /// Warn the owner of a job whose GPUs have all been idle for this long [default: half of
    /// --idle-timeout, or 30m without one]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    idle_warning: Option<Limit<Duration>>,
    /// Record which jobs would be stopped, but stop none; end the dry run with --idle-dry-run=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    idle_dry_run: Option<bool>,
    /// Exempt user:NAME, workspace:NAME or job:WORKSPACE/EXPERIMENT/NAME; can be repeated
    #[arg(long, value_name = "KIND:NAME", value_parser = exempted)]
    idle_exempt: Vec<String>,
    /// Remove an exemption; can be repeated
    #[arg(long, value_name = "KIND:NAME", value_parser = exempted)]
    idle_unexempt: Vec<String>,
}

impl IdleArgs {
    pub(super) async fn apply(&self, context: &Context, update: &mut Update) -> Result<(), Error> {
        let mut policy = IdleGpuPolicy {
            timeout: self.idle_timeout.and_then(|it| it.0),
            warning: update.time_or_off(self.idle_warning),
            dry_run: self.idle_dry_run.unwrap_or(false),
            exemptions: Vec::new(),
        };
        let changes_exemptions = !self.idle_exempt.is_empty() || !self.idle_unexempt.is_empty();
        if changes_exemptions {
            // The list is replaced as a whole, so a concurrent change must not be overwritten.
            update.wanted.etag.clone_from(&update.current.etag);
            let current = update.current.idle_gpu_policy.clone().unwrap_or_default();
            policy.exemptions = self.changed(current.exemptions)?;
            self.warn_of_unknown_names(context).await?;
        }
        update.wanted.idle_gpu_policy = Some(policy).filter(|it| *it != IdleGpuPolicy::default());
        update.name(
            "idle_gpu_policy",
            &[
                ("timeout", self.idle_timeout.is_some()),
                ("warning", self.idle_warning.is_some()),
                ("dry_run", self.idle_dry_run.is_some()),
                ("exemptions", changes_exemptions),
            ],
        );
        Ok(())
    }

    /// Such an exemption is kept, because the user or workspace may be created later.
    async fn warn_of_unknown_names(&self, context: &Context) -> Result<(), Error> {
        let api = context.api()?;
        for name in &self.idle_exempt {
            let is_unknown = if name.starts_with("users/") {
                let users = api.list(ListUsersRequest::default()).await;
                users.is_ok_and(|users| users.iter().all(|it| it.name != *name))
            } else if name.parse::<WorkspaceName>().is_ok() {
                let found = api.get_workspace(name).await;
                found.is_err_and(|status| is_not_found(&status))
            } else {
                false
            };
            if is_unknown {
                warn(&[format!(
                    "{name} is unknown; if the name is wrong, remove it with --idle-unexempt"
                )]);
            }
        }
        Ok(())
    }

    fn changed(&self, mut exemptions: Vec<IdleExemption>) -> Result<Vec<IdleExemption>, Error> {
        let is_listed = |name: &&String| exemptions.iter().any(|it| it.name == **name);
        if let Some(name) = self.idle_unexempt.iter().find(|name| !is_listed(name)) {
            return Err(Error::failure(format!(
                "{name} is not exempt; `trainyard cluster show` lists the exemptions"
            )));
        }
        exemptions.retain(|it| !self.idle_unexempt.contains(&it.name));
        exemptions.extend(self.idle_exempt.iter().map(|name| IdleExemption {
            name: name.clone(),
            uid: String::new(),
        }));
        Ok(exemptions)
    }
}

/// The resource name for `KIND:NAME`. A resource name is accepted too.
fn exempted(text: &str) -> Result<String, &'static str> {
    let name = match text.split_once(':') {
        Some(("user", id)) => format!("users/{id}"),
        Some(("workspace", id)) if !id.contains('/') => format!("workspaces/{id}"),
        Some(("job", ids)) => match ids.split('/').collect::<Vec<_>>()[..] {
            [workspace, experiment, job] => {
                format!("workspaces/{workspace}/experiments/{experiment}/jobs/{job}")
            }
            _ => String::new(),
        },
        _ => text.to_owned(),
    };
    let is_valid = name.parse::<UserName>().is_ok()
        || name.parse::<WorkspaceName>().is_ok()
        || name.parse::<JobName>().is_ok();
    is_valid
        .then_some(name)
        .ok_or("expected user:NAME, workspace:NAME or job:WORKSPACE/EXPERIMENT/NAME")
}

/// Adds the policy to the details of a cluster.
pub(super) fn describe(details: &mut Details, cluster: &Cluster) {
    let policy = cluster.idle_gpu_policy.clone().unwrap_or_default();
    let mut text = String::new();
    if let Some(seconds) = warning_seconds(cluster) {
        let warning = duration::exact(&duration::from_seconds(seconds.into()));
        let stop = policy.timeout.as_ref().map(duration::exact);
        let stop = stop.map(|it| format!(", stop after {it} if queued jobs need them"));
        let dry_run = if policy.dry_run { " (dry run)" } else { "" };
        text = format!("warn after {warning}{}{dry_run}", stop.unwrap_or_default());
    }
    let exemptions = policy.exemptions.iter().map(|it| it.name.clone());
    details
        .add("Idle GPUs", text)
        .add_all("Idle exemptions", exemptions);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemptions_become_resource_names() {
        let job = "workspaces/w/experiments/e/jobs/j";
        for (text, name) in [
            ("user:a.b@c", "users/a.b@c"),
            ("workspace:w", "workspaces/w"),
            ("job:w/e/j", job),
            (job, job),
        ] {
            assert_eq!(exempted(text).unwrap(), name);
        }
        for text in [
            "",
            "alice",
            "user:",
            "job:j",
            "node:n",
            "workspaces/w/clusters/c",
        ] {
            assert!(exempted(text).is_err(), "{text}");
        }
    }
}
