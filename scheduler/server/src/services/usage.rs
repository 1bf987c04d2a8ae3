//! `UsageService`: quotas, current usage, and usage reports for a period.

use std::sync::Arc;

use prost::Message as _;
use prost_types::Timestamp;
use tonic::{Request, Response, Status};
use trainyard_core::{Refusal, State, user_limits};
use trainyard_grpc::usage_service_server::UsageService;
use trainyard_proto::v1::{
    GetJobUsageRequest, GetQuotaRequest, GetUsageHistoryRequest, JobUsage,
    ListGpuAllocationsRequest, ListGpuAllocationsResponse, ListUsagesRequest, ListUsagesResponse,
    Quota, ReportUsageRequest, ReportUsageResponse, Role, UpdateQuotaRequest, Usage, UsageGrouping,
    UsageHistory,
};
use trainyard_shared::names::{ExperimentName, QuotaName, WorkspaceName};
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_etag, name, required};
use super::reply::respond;
use super::{update_mask, usage_history};
use crate::auth::Reader;
use crate::context::Context;
use crate::rpc::status;

/// What `UpdateQuota` can change.
const MUTABLE: [&str; 7] = [
    "clusters",
    "nodes",
    "gpus",
    "running_jobs",
    "queued_jobs",
    "gpu_hours",
    "gpu_hours_period",
];
/// Largest answer: clients take 4 MiB by default.
const MAX_BYTES: usize = 3 * 1024 * 1024;

/// Implements `UsageService`.
#[derive(Debug, Clone)]
pub struct Usages(pub Arc<Context>);

#[tonic::async_trait]
impl UsageService for Usages {
    async fn get_quota(
        &self,
        request: Request<GetQuotaRequest>,
    ) -> Result<Response<Quota>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let quota: QuotaName = name("name", &request.name)?;
        let state = self.0.state();
        known(&state, quota.workspace().as_ref())?;
        Ok(Response::new(state.quota(&request.name)))
    }

    async fn update_quota(
        &self,
        request: Request<UpdateQuotaRequest>,
    ) -> Result<Response<Quota>, Status> {
        let request = request.into_inner();
        let quota = required("quota", request.quota)?;
        let name: QuotaName = name("quota.name", &quota.name)?;
        check_etag(&quota.etag)?;
        let has_users = quota.each_user.is_some() || !quota.users.is_empty();
        let mask = request.update_mask.as_ref();
        let mutable = update_mask::with_newer(mask, &MUTABLE, &user_limits::PATHS, has_users);
        let mut limits = quota.each_user.iter().chain(quota.users.values());
        let are_given = limits.any(|limits| limits.queued_jobs.or(limits.stored_mib).is_some());
        let newest = &user_limits::SUBMISSION_LIMIT_PATHS;
        let mutable = update_mask::with_newer(mask, &mutable, newest, are_given);
        let has_models = !quota.gpu_models.is_empty();
        let mutable = update_mask::with_newer(mask, &mutable, &["gpu_models"], has_models);
        let Some((_, mask)) = update_mask::named(mask, &mutable) else {
            let mut paths = mask.iter().flat_map(|mask| &mask.paths);
            if let Some(path) =
                paths.find(|path| path.starts_with("users.") && mutable.contains(&path.as_str()))
            {
                let text =
                    format!("{path:?} applies to several users; send it in a request of its own");
                return Err(status::invalid_field("update_mask", text));
            }
            // The command keeps the limits of users that it does not name.
            let mut quota = quota;
            for user in self.0.state().quota(&quota.name).users.into_keys() {
                quota.users.entry(user).or_default();
            }
            let stored = || Some(self.0.state().quota(&quota.name));
            let update = |quota, update_mask| {
                self.update_quota(Request::new(UpdateQuotaRequest { quota, update_mask }))
            };
            return update_mask::merge(
                (&quota, &quota.name, &quota.etag),
                mask,
                &mutable,
                stored,
                update,
            )
            .await;
        };
        check(&name, &validate::quota(&quota))?;
        let command = store::UpdateQuota {
            quota: Some(quota),
            update_mask: Some(mask),
        };
        respond(self.0.propose(Kind::UpdateQuota(command)).await?)
    }

    async fn list_usages(
        &self,
        request: Request<ListUsagesRequest>,
    ) -> Result<Response<ListUsagesResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let parent = request.into_inner().parent;
        let now = self.0.clock.now();
        let state = self.0.state();
        if !parent.is_empty() && parent != "workspaces/-" {
            known(&state, Some(&name::<WorkspaceName>("parent", &parent)?))?;
        }
        let mut response = ListUsagesResponse {
            usages: state.usages(&parent, &now),
        };
        let reader = Reader::current();
        if !reader.sees_all(&self.0, &state) {
            let sees = |usage: &Usage| reader.sees(&self.0, &state, &usage.workspace);
            response.usages.retain(sees);
        }
        drop(state);
        if response.encoded_len() > MAX_BYTES {
            return Err(status::invalid_field(
                "parent",
                "there are too many workspaces for one response; request a single workspace: workspaces/WORKSPACE",
            ));
        }
        Ok(Response::new(response))
    }

    async fn report_usage(
        &self,
        request: Request<ReportUsageRequest>,
    ) -> Result<Response<ReportUsageResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        check_report(&request)?;
        let (context, reader) = (Arc::clone(&self.0), Reader::current());
        // Adds up whatever ran in the period, which may be years: other calls continue meanwhile.
        let report = tokio::task::spawn_blocking(move || {
            let (samples, now) = (usage_history::samples(&context), context.clock.now());
            let state = context.state();
            let mut accounts = state.accounts(&samples, &now);
            if request.parent.is_empty() && !reader.sees_all(&context, &state) {
                let rights = reader.rights(&context, &state);
                let names = state
                    .workspaces("", usize::MAX)
                    .into_iter()
                    .map(|workspace| workspace.name);
                accounts.limit_to(
                    names
                        .filter(|name| rights.include(Role::Reader, name))
                        .collect(),
                );
            }
            drop(state);
            accounts.report(&request)
        });
        match report.await {
            Ok(report) => Ok(Response::new(report)),
            Err(error) => Err(status::internal(format!("the report failed: {error}"))),
        }
    }

    async fn get_job_usage(
        &self,
        request: Request<GetJobUsageRequest>,
    ) -> Result<Response<JobUsage>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let usage = usage_history::of_job(&self.0, &request.get_ref().name).await;
        usage.map(Response::new)
    }

    async fn get_usage_history(
        &self,
        request: Request<GetUsageHistoryRequest>,
    ) -> Result<Response<UsageHistory>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        check_period(request.start_time, request.end_time)?;
        usage_history::history(&self.0, &request).map(Response::new)
    }

    async fn list_gpu_allocations(
        &self,
        request: Request<ListGpuAllocationsRequest>,
    ) -> Result<Response<ListGpuAllocationsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        usage_history::allocations(&self.0, request.get_ref()).map(Response::new)
    }
}

/// Refuses a workspace that does not exist.
fn known(state: &State, workspace: Option<&WorkspaceName>) -> Result<(), Status> {
    match workspace {
        Some(name) if state.workspace(name.as_str()).is_none() => {
            Err(status::refusal(&Refusal::not_found(name.as_str())))
        }
        Some(_) | None => Ok(()),
    }
}

/// What was deleted may be asked for: its usage is kept.
fn check_report(request: &ReportUsageRequest) -> Result<(), Status> {
    let parent = &request.parent;
    if !parent.is_empty()
        && parent.parse::<WorkspaceName>().is_err()
        && parent.parse::<ExperimentName>().is_err()
    {
        return Err(status::invalid_field(
            "parent",
            format!(
                "{parent:?} is neither {} nor {}; leave it empty to report on all",
                WorkspaceName::PATTERN,
                ExperimentName::PATTERN
            ),
        ));
    }
    if UsageGrouping::try_from(request.group_by).is_err() {
        let text = format!(
            "{} is not a grouping that this release supports",
            request.group_by
        );
        return Err(status::invalid_field("group_by", text));
    }
    check_period(request.start_time, request.end_time)
}

fn check_period(start: Option<Timestamp>, end: Option<Timestamp>) -> Result<(), Status> {
    for (field, time) in [("start_time", start), ("end_time", end)] {
        if time.is_some_and(|time| !is_time(&time)) {
            let text = "must be a time between the years 1 and 9999";
            return Err(status::invalid_field(field, text));
        }
    }
    if let (Some(start), Some(end)) = (start, end)
        && (start.seconds, start.nanos) >= (end.seconds, end.nanos)
    {
        let text = "must be after start_time, which is included in the period";
        return Err(status::invalid_field("end_time", text));
    }
    Ok(())
}

/// As `google.protobuf.Timestamp` demands.
fn is_time(time: &Timestamp) -> bool {
    (-62_135_596_800..=253_402_300_799).contains(&time.seconds)
        && (0..1_000_000_000).contains(&time.nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_names_the_field_that_is_wrong() {
        let at = |seconds: i64| Some(Timestamp { seconds, nanos: 0 });
        let good = ReportUsageRequest {
            start_time: at(0),
            end_time: at(1),
            group_by: UsageGrouping::Job.into(),
            parent: "workspaces/w/experiments/e".into(),
        };
        assert!(check_report(&good).is_ok());
        assert!(check_report(&ReportUsageRequest::default()).is_ok());
        for (field, wrong) in [
            (
                "parent",
                ReportUsageRequest {
                    parent: "workspaces/-".into(),
                    ..good.clone()
                },
            ),
            (
                "group_by",
                ReportUsageRequest {
                    group_by: 99,
                    ..good.clone()
                },
            ),
            (
                "end_time",
                ReportUsageRequest {
                    end_time: at(0),
                    ..good.clone()
                },
            ),
            (
                "start_time",
                ReportUsageRequest {
                    start_time: at(i64::MIN),
                    ..good
                },
            ),
        ] {
            let refused = check_report(&wrong).unwrap_err();
            assert!(refused.message().starts_with(field), "{refused}");
        }
    }
}
