//! The New job page. It validates a job file with the same reader as the CLI, then submits it, and shows each error at its line.

use std::collections::BTreeMap;

use axum::extract::{Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use maud::{Markup, html};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_http::{Calls, Site};
use trainyard_proto::v1::experiment_service_client::ExperimentServiceClient;
use trainyard_proto::v1::job_service_client::JobServiceClient;
use trainyard_proto::v1::{
    CreateJobArrayRequest, CreateJobRequest, Job, JobSpec, ListExperimentsRequest, ResourceId,
};
use trainyard_shared::file::{self, Format, Parsed};
use trainyard_shared::text::json::to_json;

use crate::actions::Action;
use crate::auth::rights::{Rights, workspace_of};
use crate::auth::session::denied;
use crate::auth::visitor::{Visitor, hidden};
use crate::data::calls;
use crate::failure::Failure;
use crate::pages::job;
use crate::view::layout::Page;
use crate::view::text;
use crate::view::text::{count, href, ids};

/// Workspaces whose experiments are offered.
const WORKSPACES: usize = 50;
/// Lines that are shown around one with a mistake.
const AROUND: usize = 2;
/// Longest line that is shown whole.
const WIDTH: usize = 300;

const EXAMPLE: &str = "nodeCount: 1\nstdOutErrPathPrefix: /tmp/logs\ncustomToolkitSettings:\n  commandLine: nvidia-smi\n";

/// What the form says.
#[derive(Debug, Clone, Default)]
struct Form {
    /// `WORKSPACE/EXPERIMENT`.
    place: String,
    cluster: String,
    name: String,
    text: String,
}

impl Form {
    /// Everything that distinguishes one submission from another. `request`: the hidden field of the page.
    fn content<'a>(&'a self, request: &'a str) -> [&'a str; 5] {
        [request, &self.place, &self.cluster, &self.name, &self.text]
    }
}

/// Something wrong, at a line of the file or in the form itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FormError {
    /// From 1; none: the form.
    line: Option<usize>,
    text: String,
}

/// The empty form, or one with the file of a job that was there before.
pub(crate) async fn form(
    State(site): State<Site>,
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    if !visitor.rights().submit_somewhere() {
        let name = visitor.name();
        let text = format!(
            "{name} may only read and cannot submit jobs. Ask a workspace owner or an administrator to run \
         `trainyard user update -n {name} --grant contributor:WORKSPACE`."
        );
        denied(&site, name, "the user may not submit jobs");
        return Err(Failure::new(StatusCode::FORBIDDEN, text));
    }
    let mut form = Form {
        text: EXAMPLE.to_owned(),
        ..Form::default()
    };
    if let Some(like) = query.get("like") {
        let ids: Vec<&str> = like.split('/').collect();
        let [workspace, experiment, id] = ids[..] else {
            return Err(Failure::no_page());
        };
        let name = job::name(&(workspace.to_owned(), experiment.to_owned(), id.to_owned()))?;
        let job = job::get(&visitor.calls(), &name).await?;
        let mut spec = job.spec.unwrap_or_default();
        form = Form {
            place: format!("{workspace}/{experiment}"),
            cluster: spec
                .cluster
                .take()
                .map_or_else(String::new, |it| ids_of(&it.id)),
            name: format!("{id}-again"),
            text: serde_json::to_string_pretty(&to_json(&spec)).unwrap_or_default(),
        };
    }
    Ok(page(&visitor, &form, &[], None).await)
}

fn ids_of(name: &str) -> String {
    if name.contains('/') {
        ids(name)
    } else {
        name.to_owned()
    }
}

/// Checks the file, and makes the job unless only that was wanted.
pub(crate) async fn submit(State(site): State<Site>, action: Action) -> Response {
    let field = |name| action.field(name).trim().to_owned();
    let form = Form {
        place: field("place"),
        cluster: field("cluster"),
        name: field("name"),
        text: action.field("text").replace("\r\n", "\n"),
    };
    let check = !action.field("check").is_empty();
    let visitor = &action.visitor;
    // The same form that is sent twice makes one job; one that was changed is another.
    let request_id = match check {
        true => String::new(),
        false => site.request_id(&form.content(action.field("request"))),
    };
    match make(&visitor.calls(), &form, check, request_id).await {
        Ok(_) if check => {
            page(
                visitor,
                &form,
                &[],
                Some("The job is valid. It was not submitted."),
            )
            .await
        }
        Ok(address) => Redirect::to(&address).into_response(),
        Err(mistakes) => {
            let page = page(visitor, &form, &mistakes, None).await;
            (StatusCode::UNPROCESSABLE_ENTITY, page).into_response()
        }
    }
}

/// Makes the job, or the jobs of its sweep, and gives the address of the page to look at.
async fn make(
    calls: &Calls,
    form: &Form,
    validate_only: bool,
    request_id: String,
) -> Result<String, Vec<FormError>> {
    let said = |text: &str| {
        vec![FormError {
            line: None,
            text: text.to_owned(),
        }]
    };
    let format = Format::guess("", &form.text);
    let parsed = file::job_file("file", &form.text, format).map_err(|refused| {
        let issues = refused.errors.into_iter().map(|issue| FormError {
            line: Some(issue.line),
            text: match issue.field.as_str() {
                "" => issue.message,
                field => format!("{field}: {}", issue.message),
            },
        });
        issues.collect::<Vec<_>>()
    })?;
    let Some((workspace, experiment)) = form.place.split_once('/') else {
        return Err(said(
            "Enter the job's workspace and experiment, as workspace/experiment.",
        ));
    };
    let parent = format!("workspaces/{workspace}/experiments/{experiment}");
    let mut spec = parsed.message.clone();
    if !form.cluster.is_empty() {
        let id = match form.cluster.split_once('/') {
            Some((workspace, cluster)) => format!("workspaces/{workspace}/clusters/{cluster}"),
            None => form.cluster.clone(),
        };
        spec.cluster = Some(ResourceId { id });
        spec.clusters.clear();
    }
    if spec.cluster.is_none() && spec.clusters.is_empty() {
        return Err(said(
            "Choose a cluster, because the file does not specify one.",
        ));
    }
    let job = Some(Job {
        spec: Some(spec),
        ..Job::default()
    });
    let mut client = JobServiceClient::new(calls.clone());
    let refused = |status: Status| explained(&status, &parsed);
    match parsed.sweep.clone() {
        None => {
            let request = CreateJobRequest {
                parent,
                job_id: form.name.clone(),
                job,
                request_id,
                validate_only,
            };
            let job = client.create_job(request).await.map_err(refused)?;
            Ok(href(&job.into_inner().name))
        }
        Some(sweep) => {
            let request = CreateJobArrayRequest {
                parent,
                job_id: form.name.clone(),
                job,
                sweep: Some(sweep),
                request_id,
                validate_only,
            };
            let array = client.create_job_array(request).await.map_err(refused)?;
            let uid = array.into_inner().uid;
            Ok(format!(
                "/ui/jobs?workspace={workspace}&experiment={experiment}&array={uid}"
            ))
        }
    }
}

/// The schedulers' refusal, at the lines that it is about.
fn explained(status: &Status, parsed: &Parsed<JobSpec>) -> Vec<FormError> {
    let details = status.get_error_details();
    let violations = details
        .bad_request()
        .map_or(&[][..], |it| &it.field_violations);
    let mut mistakes: Vec<FormError> = violations
        .iter()
        .map(|violation| {
            let field = violation
                .field
                .trim_start_matches("job.")
                .trim_start_matches("spec.");
            let is_of_form = ["job_id", "parent", "cluster"].contains(&field);
            FormError {
                line: parsed
                    .locate(field)
                    .filter(|_| !is_of_form)
                    .map(|(line, _)| line),
                text: format!("{}: {}", parsed.shown(field), violation.description),
            }
        })
        .collect();
    if mistakes.is_empty() {
        let text = match status.code() {
            Code::AlreadyExists => format!("{}. Choose another name.", status.message()),
            _ => status.message().to_owned(),
        };
        mistakes.push(FormError { line: None, text });
    }
    mistakes.sort();
    mistakes
}

async fn page(
    visitor: &Visitor,
    form: &Form,
    mistakes: &[FormError],
    good: Option<&str>,
) -> Response {
    let calls = visitor.calls();
    let rights = visitor.rights();
    let (places, clusters) = tokio::join!(places(&calls, rights), calls::clusters(&calls));
    // Whoever may not list them can still write them.
    let (places, clusters) = (places.unwrap_or_default(), clusters.unwrap_or_default());
    let clusters = clusters.iter().filter(|cluster| {
        rights.submit(workspace_of(&cluster.name))
            || cluster.shared_with.iter().any(|guest| rights.submit(guest))
    });
    let only = |names: &[String]| match names {
        [only] => only.clone(),
        _ => String::new(),
    };
    let place = if form.place.is_empty() {
        only(&places)
    } else {
        form.place.clone()
    };
    let names: Vec<String> = clusters.map(|cluster| ids(&cluster.name)).collect();
    let cluster = if form.cluster.is_empty() {
        only(&names)
    } else {
        form.cluster.clone()
    };
    let body = html! {
        h1 { "New job" }
        @if let Some(good) = good { p.good role="status" { (good) } }
        (complaints(form, mistakes))
        form.submit method="post" action="/ui/submit" {
            (hidden(visitor))
            input type="hidden" name="request" value=(uuid::Uuid::new_v4());
            div.fields {
                label { "Workspace/experiment"
                    input name="place" value=(place) list="places" placeholder=[places.first()] required autocomplete="off" spellcheck="false";
                }
                datalist #places { @for place in &places { option value=(place) {} } }
                label { "Cluster"
                    input name="cluster" value=(cluster) list="clusters" placeholder=[names.first()] autocomplete="off" spellcheck="false";
                }
                datalist #clusters { @for cluster in &names { option value=(cluster) {} } }
                label { "Name"
                    input name="name" value=(form.name) required maxlength="64" placeholder="train-1" autocomplete="off" spellcheck="false";
                }
                label.script-only { "Job file" input #file type="file" accept=".yaml,.yml,.json" data-most=(file::MAX_FILE_BYTES); }
            }
            label for="text" { "Job specification (YAML or JSON)" }
            // A browser drops the first line feed.
            textarea #text name="text" rows="24" spellcheck="false" required { "\n" (form.text) }
            p {
                button.main type="submit" { "Submit" } " "
                button type="submit" name="check" value="1" { "Validate only" }
            }
        }
    };
    let page = Page {
        title: "New job",
        section: "/ui/submit",
        watches: &[],
    };
    page.draw(visitor, &body)
}

/// `WORKSPACE/EXPERIMENT` wherever the visitor may make jobs.
async fn places(calls: &Calls, rights: &Rights) -> Result<Vec<String>, Status> {
    let mut client = ExperimentServiceClient::new(calls.clone());
    let mut places = Vec::new();
    let workspaces = calls::workspaces(calls).await?;
    let workspaces = workspaces.iter().filter(|it| rights.submit(&it.name));
    for workspace in workspaces.take(WORKSPACES) {
        let request = ListExperimentsRequest {
            parent: workspace.name.clone(),
            ..ListExperimentsRequest::default()
        };
        // One that cannot be read does not hide the others.
        if let Ok(found) = client.list_experiments(request).await {
            places.extend(
                found
                    .into_inner()
                    .experiments
                    .iter()
                    .map(|it| ids(&it.name)),
            );
        }
    }
    Ok(places)
}

/// What is wrong, each at its line with the lines around it.
fn complaints(form: &Form, mistakes: &[FormError]) -> Markup {
    let lines: Vec<&str> = form.text.lines().collect();
    let is_near = |number: usize| {
        let wrong = mistakes.iter().filter_map(|mistake| mistake.line);
        wrong
            .into_iter()
            .any(|line| line.abs_diff(number) <= AROUND)
    };
    html! {
        @if !mistakes.is_empty() {
            section.card.complaints role="alert" {
                h2 { (count(mistakes.len() as u64, "error")) ". Nothing was submitted." }
                ul { @for mistake in mistakes.iter().filter(|it| it.line.is_none()) { li.problem { (mistake.text) } } }
                @if mistakes.iter().any(|mistake| mistake.line.is_some()) {
                    ol.listing {
                        @for (place, line) in lines.iter().enumerate().filter(|(place, _)| is_near(place + 1)) {
                            @let found: Vec<_> = mistakes.iter().filter(|it| it.line == Some(place + 1)).collect();
                            li value=(place + 1) class=[(!found.is_empty()).then_some("wrong")] {
                                code { (text::cut(line, WIDTH)) }
                                @for mistake in found {
                                    p.problem { a href="#text" data-line=(place + 1) { "Line " (place + 1) } ": " (mistake.text) }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_that_is_sent_twice_is_one_request() {
        let form = Form {
            name: "a".to_owned(),
            ..Form::default()
        };
        let other = Form {
            text: "b".to_owned(),
            ..form.clone()
        };
        assert_ne!(form.content("1"), other.content("1"));
        assert_ne!(form.content("1"), form.content("2"));
    }

    #[test]
    fn a_mistake_stands_below_its_line_and_text_stays_text() {
        let form = Form {
            text: "a\nb\nc\n<i>d\ne\nf\ng\nh".to_owned(),
            ..Form::default()
        };
        let mistake = FormError {
            line: Some(4),
            text: "no <b>".to_owned(),
        };
        let page = complaints(&form, &[mistake]).into_string();
        assert!(page.contains("&lt;i&gt;d"), "{page}");
        assert!(page.contains("no &lt;b&gt;"), "{page}");
        assert!(
            page.contains("value=\"2\"") && page.contains("value=\"6\""),
            "{page}"
        );
        assert!(!page.contains("value=\"7\""), "{page}");
    }
}
