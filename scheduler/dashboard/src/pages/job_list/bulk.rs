//! Bulk actions of the Jobs page: cancel, retry, hold, release and compare, for selected jobs,
//! arrays, or all matching jobs.
//!
//! The schedulers check the visitor's rights for each job. The response lists what happened to each
//! selected job, and the numbers and reasons for arrays and searches.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use maud::{Html, html};
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{
    ChangeJobsRequest, ChangeJobsResponse, JobAction, JobChange, SearchJobsRequest,
};
use trainyard_shared::job::accessors::applies_to;
use trainyard_shared::job::displayed_state::DisplayedState;

use super::query::JobQuery;
use super::search_text::term;
use crate::actions::Action;
use crate::assets;
use crate::data::search;
use crate::failure::Failure;
use crate::pages::job;
use crate::view::layout::Page;
use crate::view::text::{count, ids, link_below, number, sentence};

/// Most rows of one selection.
const MAX_SELECTED: usize = 200;
/// Most jobs that the Compare page accepts by name.
const MAX_COMPARED: u32 = 50;
/// Most changed jobs that the result names.
const MAX_LISTED: usize = 200;

/// An action that changes jobs.
#[derive(Debug, Clone, Copy)]
struct Verb {
    name: &'static str,
    action: JobAction,
    /// The past participle for the result page.
    done: &'static str,
}

const VERBS: [Verb; 4] = [
    Verb {
        name: "cancel",
        action: JobAction::Terminate,
        done: "cancelled",
    },
    Verb {
        name: "retry",
        action: JobAction::Retry,
        done: "queued again",
    },
    Verb {
        name: "hold",
        action: JobAction::Hold,
        done: "held",
    },
    Verb {
        name: "release",
        action: JobAction::Release,
        done: "released",
    },
];

/// The jobs that a form names.
#[derive(Debug, Default, PartialEq)]
struct Selection {
    /// Resource names.
    jobs: Vec<String>,
    groups: Vec<Group>,
}

/// The jobs below a parent that match a filter.
#[derive(Debug, PartialEq)]
struct Group {
    parent: String,
    filter: String,
    /// The Compare page of the same jobs, if they are a whole array or experiment.
    compare: Option<String>,
}

/// What has happened so far.
#[derive(Debug, Default)]
struct Outcome {
    changed: u64,
    /// Resource names of the first changed jobs.
    names: Vec<String>,
    skipped: Vec<Skipped>,
    warnings: BTreeSet<String>,
}

#[derive(Debug)]
struct Skipped {
    /// The job, if it was selected by name.
    job: Option<String>,
    /// 0 if a request failed, so that the number is unknown.
    jobs: u64,
    reason: String,
    /// False if the action does not apply to a job in that state.
    is_refused: bool,
}

fn bad_request(text: impl Into<String>) -> Failure {
    Failure::new(StatusCode::BAD_REQUEST, text)
}

/// Carries out the action of the form.
pub(crate) async fn act(action: Action) -> Result<Response, Failure> {
    let list = JobQuery::read(action.field("query"));
    let (verb, selection) = match action.field("cancel-array") {
        "" => (action.field("do"), Selection::read(&action, &list)?),
        key => (
            "cancel",
            Selection {
                jobs: Vec::new(),
                groups: vec![Group::of(&array(&JobQuery::default(), key)?, "")?],
            },
        ),
    };
    if selection == Selection::default() {
        return Err(bad_request(
            "No job is selected. Go back and select at least one.",
        ));
    }
    let calls = action.visitor.calls();
    if verb == "compare" {
        return Ok(Redirect::to(&compare(&calls, selection).await?).into_response());
    }
    let verb = VERBS.into_iter().find(|known| known.name == verb);
    let verb =
        verb.ok_or_else(|| bad_request("The form names no known action. Nothing was changed."))?;
    let change = JobChange {
        action: verb.action.into(),
        ..JobChange::default()
    };
    let mut outcome = Outcome::default();
    outcome.change_jobs(&calls, &change, selection.jobs).await;
    for group in selection.groups {
        let request = ChangeJobsRequest {
            parent: group.parent,
            filter: group.filter,
            change: Some(change.clone()),
            ..ChangeJobsRequest::default()
        };
        match send(&calls, request).await {
            Ok(response) => outcome.add(response),
            Err(status) => outcome.refuse(None, &status),
        }
    }
    let title = format!("{} {}", count(outcome.changed, "job"), verb.done);
    let page = Page {
        title: &title,
        section: "/ui/jobs",
        watches: &[],
    };
    Ok(page.draw(&action.visitor, &outcome.draw(&title, verb, &list)))
}

/// The list of the jobs of `list` that belong to the array `WORKSPACE/EXPERIMENT/UUID`.
fn array(list: &JobQuery, key: &str) -> Result<JobQuery, Failure> {
    match key.split('/').collect::<Vec<_>>()[..] {
        // Without a UUID, the list would contain the whole experiment.
        [workspace, experiment, uid] if !uid.is_empty() => Ok(list
            .with("workspace", workspace)
            .with("experiment", experiment)
            .with("array", uid)),
        _ => Err(bad_request("The form names no array. Nothing was changed.")),
    }
}

impl Selection {
    fn read(action: &Action, list: &JobQuery) -> Result<Self, Failure> {
        let mut selection = Self::default();
        if !action.field("all").is_empty() {
            selection
                .groups
                .push(Group::of(list, action.field("time"))?);
            return Ok(selection);
        }
        for (kind, key) in action.names().filter_map(|name| name.split_once(':')) {
            match (kind, &key.split('/').collect::<Vec<_>>()[..]) {
                ("job", &[workspace, experiment, id]) => {
                    let ids = (workspace.to_owned(), experiment.to_owned(), id.to_owned());
                    selection.jobs.push(job::name(&ids)?);
                }
                ("array", _) => selection.groups.push(Group::of(&array(list, key)?, "")?),
                _ => return Err(bad_request("The form names no job. Nothing was changed.")),
            }
            if selection.jobs.len() + selection.groups.len() > MAX_SELECTED {
                return Err(bad_request(format!(
                    "At most {MAX_SELECTED} rows can be selected. Narrow the search and select all matching jobs instead."
                )));
            }
        }
        Ok(selection)
    }
}

impl Group {
    /// The jobs of a list. Jobs that were created after `shown`, which the visitor has not seen,
    /// are left out.
    fn of(list: &JobQuery, shown: &str) -> Result<Self, Failure> {
        let request = list.request().map_err(bad_request)?;
        let existed = (!shown.is_empty()).then(|| term("creation_time", "<=", shown));
        let terms = [request.filter, request.row_filter]
            .into_iter()
            .chain(existed);
        let terms: Vec<String> = terms.filter(|term| !term.is_empty()).collect();
        let is_whole = ["q", "state", "user", "cluster"]
            .iter()
            .all(|name| list.value(name).is_empty());
        Ok(Self {
            parent: request.parent,
            filter: terms.join(" AND "),
            compare: list.compare().filter(|_| is_whole),
        })
    }
}

/// The address of the page that compares the selection.
async fn compare(calls: &Calls, selection: Selection) -> Result<String, Failure> {
    let Selection { mut jobs, groups } = selection;
    if jobs.is_empty()
        && let [only] = &groups[..]
        && let Some(address) = &only.compare
    {
        return Ok(address.clone());
    }
    for group in groups {
        let request = SearchJobsRequest {
            parent: group.parent,
            filter: group.filter,
            page_size: MAX_COMPARED + 1,
            ..SearchJobsRequest::default()
        };
        let found = search::jobs(calls, request).await?;
        jobs.extend(found.rows.into_iter().map(|row| row.name));
        if jobs.len() > MAX_COMPARED as usize {
            break;
        }
    }
    if jobs.len() > MAX_COMPARED as usize {
        return Err(bad_request(format!(
            "At most {MAX_COMPARED} selected jobs can be compared. Select fewer jobs, or one whole array."
        )));
    }
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(jobs.iter().map(|job| ("job", ids(job))));
    Ok(format!("/ui/compare?{}", query.finish()))
}

async fn send(calls: &Calls, request: ChangeJobsRequest) -> Result<ChangeJobsResponse, Status> {
    Ok(calls.jobs().change_jobs(request).await?.into_inner())
}

impl Outcome {
    /// Changes jobs that were selected by name, and finds the reason for each that is not changed.
    async fn change_jobs(&mut self, calls: &Calls, change: &JobChange, selected: Vec<String>) {
        let mut names = Vec::new();
        // Reading first also keeps the name of a deleted job from selecting an array of that name.
        for name in selected {
            match job::get(calls, &name).await {
                Ok(job) if applies_to(change, job.execution_state()) => names.push(name),
                Ok(job) => self.skipped.push(Skipped {
                    job: Some(name),
                    jobs: 1,
                    reason: format!("Its state is {}.", DisplayedState::of(&job).word()),
                    is_refused: false,
                }),
                Err(status) => self.refuse(Some(name), &status),
            }
        }
        let request = |names| ChangeJobsRequest {
            names,
            change: Some(change.clone()),
            ..ChangeJobsRequest::default()
        };
        // One request, so that no selected job starts on the nodes of another that was cancelled
        // first.
        if names.len() > 1
            && let Ok(mut response) = send(calls, request(names.clone())).await
        {
            names.retain(|name| !response.jobs.contains(name));
            response.skipped.clear();
            self.add(response);
        }
        // The schedulers give the reason for one job only if it is the only job of the request.
        for name in names {
            match send(calls, request(vec![name.clone()])).await {
                Ok(response) => self.add(response),
                Err(status) => self.refuse(Some(name), &status),
            }
        }
    }

    fn add(&mut self, response: ChangeJobsResponse) {
        self.changed += response.changed;
        let room = MAX_LISTED.saturating_sub(self.names.len());
        self.names.extend(response.jobs.into_iter().take(room));
        self.warnings.extend(response.warnings);
        self.skipped
            .extend(response.skipped.into_iter().map(|group| Skipped {
                job: None,
                jobs: group.count,
                reason: group.reason,
                is_refused: group.refused,
            }));
    }

    fn refuse(&mut self, job: Option<String>, status: &Status) {
        self.skipped.push(Skipped {
            jobs: job.is_some().into(),
            job,
            reason: status.message().to_owned(),
            is_refused: true,
        });
    }

    fn draw(&self, title: &str, verb: Verb, list: &JobQuery) -> Html {
        let unlisted = self.changed.saturating_sub(self.names.len() as u64);
        let unchanged: u64 = self.skipped.iter().map(|it| it.jobs).sum();
        html! {
            link rel="stylesheet" href=(assets::address("list.css"));
            div.title {
                h1 { (title) @if unchanged > 0 { ", " (number(unchanged)) " not changed" } }
                span.space {}
                a.button.main href=(list.address()) autofocus { "Back to the list" }
            }
            @for warning in &self.warnings { p.remark { (sentence(warning)) } }
            table #outcome.list {
                thead { tr { th { "Result" } th { "Job" } th { "Reason" } } }
                tbody {
                    @for skipped in &self.skipped { tr {
                        td { @if skipped.is_refused { span.tag.bad { "refused" } } @else { span.tag { "skipped" } } }
                        td.name {
                            @if let Some(job) = &skipped.job { (link_below(job)) }
                            @else if skipped.jobs > 0 { (count(skipped.jobs, "job")) }
                            @else { "The selected jobs" }
                        }
                        td.name { @if skipped.jobs > 1 { "For example: " } (sentence(&skipped.reason)) }
                    } }
                    @for name in &self.names { tr { td { span.tag.good { (verb.done) } } td.name { (link_below(name)) } td {} } }
                    @if unlisted > 0 { tr { td { span.tag.good { (verb.done) } } td { (count(unlisted, "more job")) } td {} } }
                }
            }
        }
    }
}
