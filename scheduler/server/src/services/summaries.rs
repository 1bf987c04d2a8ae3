//! `SummaryService`: read-only summaries for dashboards, limited to what the caller can read.

use std::collections::HashMap;
use std::sync::Arc;

use tonic::{Request, Response, Status};
use trainyard_core::access::Rights;
use trainyard_grpc::summary_service_server::SummaryService;
use trainyard_proto::v1::{
    ClusterSchedule, GetClusterScheduleRequest, ListFinishedJobsRequest, ListFinishedJobsResponse,
    ListJobSummariesRequest, ListJobSummariesResponse, ListQueueLengthsRequest,
    ListQueueLengthsResponse, ListRecentEventsRequest, ListRecentEventsResponse,
    ListWorkspaceMembersRequest, ListWorkspaceMembersResponse, RecentEvent, Role, RoleGrant,
    WatchEvent, WatchEventType, WorkspaceMember,
};
use trainyard_shared::names::{ClusterName, WorkspaceName};
use trainyard_shared::rpc::redact;

use super::fields::name;
use super::watch::stream::check_prefix;
use crate::auth::{self, Reader};
use crate::context::Context;
use crate::replica::events::Event;
use crate::rpc::status;

const DEFAULT_EVENTS: usize = 100;
const MAX_EVENTS: usize = 1_000;
const MAX_MEMBERS: usize = 1_000;

/// Implements `SummaryService`.
#[derive(Debug, Clone)]
pub struct Summaries(pub Arc<Context>);

#[tonic::async_trait]
impl SummaryService for Summaries {
    async fn list_finished_jobs(
        &self,
        request: Request<ListFinishedJobsRequest>,
    ) -> Result<Response<ListFinishedJobsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        let parent = Some(request.parent.as_str()).filter(|it| !matches!(*it, "" | "workspaces/-"));
        let state = self.0.state();
        if let Some(parent) = parent {
            let _: WorkspaceName = name("parent", parent)?;
            let found = state.workspace(parent);
            found.ok_or_else(|| status::not_found(parent))?;
        }
        let rights = auth::current_rights(&self.0, &state);
        let includes = |workspace: &str| {
            parent.is_none_or(|it| it == workspace) && rights.include(Role::Reader, workspace)
        };
        let mut found = state.finished_jobs(includes, request.start_time);
        // An error can name the job that preempted this one.
        rights.hide_jobs(&mut found);
        Ok(Response::new(found))
    }

    async fn list_job_summaries(
        &self,
        request: Request<ListJobSummariesRequest>,
    ) -> Result<Response<ListJobSummariesResponse>, Status> {
        let response = super::job_summaries::list(&self.0, request).await;
        response.map(Response::new)
    }

    async fn list_recent_events(
        &self,
        request: Request<ListRecentEventsRequest>,
    ) -> Result<Response<ListRecentEventsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let request = request.into_inner();
        check_prefix("prefix", &request.prefix)?;
        let limit = match request.limit as usize {
            0 => DEFAULT_EVENTS,
            limit => limit.min(MAX_EVENTS),
        };
        let (context, reader) = (Arc::clone(&self.0), Reader::current());
        let search = tokio::task::spawn_blocking(move || {
            let stored = context.changes.events.stored();
            let events = stored
                .iter()
                .filter(|it| it.name.starts_with(&request.prefix));
            let mut visible: HashMap<&str, bool> = HashMap::new();
            let changes = without_repeats(events).into_iter().rev().filter(|event| {
                // All jobs of an experiment have the same readers.
                let scope = event.name.split("/jobs/").next().unwrap_or_default();
                let sees = || reader.sees(&context, &context.state(), &event.name);
                *visible.entry(scope).or_insert_with(sees)
            });
            let events = folded(changes, limit);
            let mut response = ListRecentEventsResponse { events };
            let state = context.state();
            reader.rights(&context, &state).hide_jobs(&mut response);
            response
        });
        let failed = |error| status::internal(format!("the search for events failed: {error}"));
        search.await.map(Response::new).map_err(failed)
    }

    async fn get_cluster_schedule(
        &self,
        request: Request<GetClusterScheduleRequest>,
    ) -> Result<Response<ClusterSchedule>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let cluster = request.into_inner().name;
        let _: ClusterName = name("name", &cluster)?;
        let state = self.0.state();
        let unresponsive = self.0.unresponsive(&state);
        let mut schedule = state
            .cluster_schedule(&cluster, &unresponsive, &self.0.clock.now())
            .ok_or_else(|| status::not_found(&cluster))?;
        hide_foreign_jobs(auth::current_rights(&self.0, &state), &mut schedule);
        Ok(Response::new(schedule))
    }

    async fn list_queue_lengths(
        &self,
        request: Request<ListQueueLengthsRequest>,
    ) -> Result<Response<ListQueueLengthsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let (reader, state) = (Reader::current(), self.0.state());
        let rights = reader.rights(&self.0, &state);
        let lengths = state.queue_lengths(|cluster| {
            reader.sees(&self.0, &state, cluster) || state.is_shared_with_reader(rights, cluster)
        });
        Ok(Response::new(ListQueueLengthsResponse { lengths }))
    }

    async fn list_workspace_members(
        &self,
        request: Request<ListWorkspaceMembersRequest>,
    ) -> Result<Response<ListWorkspaceMembersResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let workspace = request.into_inner().workspace;
        let _: WorkspaceName = name("workspace", &workspace)?;
        let state = self.0.state();
        let found = state.workspace(&workspace);
        found.ok_or_else(|| status::not_found(&workspace))?;
        let now = self.0.clock.now();
        let member = |name: &str, grants: &mut dyn Iterator<Item = &RoleGrant>| {
            let here = grants.filter(|grant| grant.workspace == workspace);
            Some(WorkspaceMember {
                role: here.map(|grant| grant.role).max()?,
                name: name.split_once('/')?.1.to_owned(),
            })
        };
        let mut members: Vec<WorkspaceMember> = (state.users("", usize::MAX).iter())
            .filter_map(|user| {
                let valid = (user.memberships.iter())
                    .filter(|it| it.expire_time.is_none_or(|end| end.seconds > now.seconds));
                member(
                    &user.name,
                    &mut user.grants.iter().chain(valid.flat_map(|it| &it.grants)),
                )
            })
            .collect();
        let groups = (state.groups_without_members())
            .filter_map(|group| member(&group.name, &mut group.grants.iter()))
            .take(MAX_MEMBERS)
            .collect();
        let member_count = members.len() as u64;
        members.truncate(MAX_MEMBERS);
        Ok(Response::new(ListWorkspaceMembersResponse {
            members,
            member_count,
            groups,
        }))
    }
}

/// Of a job that the caller cannot read, keeps only the capacity that it takes.
fn hide_foreign_jobs(rights: Rights<'_>, schedule: &mut ClusterSchedule) {
    rights.hide_jobs(schedule);
    schedule.blocked.retain(|job| job.job != redact::JOB);
    let jobs = schedule.running.iter_mut().chain(&mut schedule.queued);
    for job in jobs.filter(|job| job.job == redact::JOB) {
        job.user.clear();
        (job.priority, job.blocker, job.stalled) = (0, None, false);
    }
}

/// Drops the automatic updates that repeat their resource's previous summary, such as the metric
/// reports of a running job.
fn without_repeats<'a>(events: impl Iterator<Item = &'a Event>) -> Vec<&'a Event> {
    let mut previous: HashMap<&str, &str> = HashMap::new();
    let changes = events.filter(|event| {
        let is_same = previous.insert(&event.name, &event.summary) == Some(event.summary.as_str());
        !is_same || event.user.is_some() || event.kind != WatchEventType::Updated
    });
    changes.collect()
}

/// Combines the equal events that one log entry caused for neighbouring resources.
fn folded<'a>(events: impl Iterator<Item = &'a Event>, limit: usize) -> Vec<RecentEvent> {
    let parent = |event: &'a Event| event.name.rsplit_once('/').map(|(parent, _)| parent);
    let mut groups: Vec<(&Event, u32)> = Vec::new();
    for event in events {
        if let Some((first, similar)) = groups.last_mut()
            && (first.revision, &first.summary) == (event.revision, &event.summary)
            && parent(first) == parent(event)
        {
            (*first, *similar) = (event, *similar + 1);
        } else if groups.len() == limit {
            break;
        } else {
            groups.push((event, 0));
        }
    }
    let message = |(event, similar_count): (&Event, u32)| RecentEvent {
        event: Some(WatchEvent {
            revision: event.revision,
            r#type: event.kind.into(),
            name: event.name.clone(),
            time: event.time,
            summary: event.summary.clone(),
            user: event.user.as_deref().unwrap_or_default().to_owned(),
            ..WatchEvent::default()
        }),
        similar_count,
    };
    groups.into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_dropped_and_the_jobs_of_an_array_share_a_row() {
        let event = |revision, name: &str, summary: &str, user: Option<&str>| Event {
            revision,
            time: None,
            kind: WatchEventType::Updated,
            name: name.to_owned(),
            summary: summary.to_owned(),
            user: user.map(Arc::from),
        };
        let events = [
            event(1, "e/jobs/a-0", "queued", None),
            event(1, "e/jobs/a-1", "queued", None),
            event(1, "f/jobs/b", "queued", None),
            event(2, "e/jobs/a-0", "running", None),
            event(3, "e/jobs/a-0", "running", None),
            event(4, "e/jobs/a-0", "running", Some("ann")),
            event(5, "e/jobs/a-0", "running", None),
        ];
        let rows = |limit| -> Vec<(u64, String, u32)> {
            let newest_first = without_repeats(events.iter()).into_iter().rev();
            let rows = folded(newest_first, limit).into_iter();
            rows.map(|row| (row.event.unwrap(), row.similar_count))
                .map(|(event, similar)| (event.revision, event.name, similar))
                .collect()
        };
        let expected = [
            (4, "e/jobs/a-0".to_owned(), 0),
            (2, "e/jobs/a-0".to_owned(), 0),
            (1, "f/jobs/b".to_owned(), 0),
            (1, "e/jobs/a-0".to_owned(), 1),
        ];
        assert_eq!(rows(4), expected);
        assert_eq!(rows(2), expected[..2]);
    }
}
