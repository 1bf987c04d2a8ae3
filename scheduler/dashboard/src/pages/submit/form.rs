//! Draws the New job page, with the experiments and clusters that the visitor may use.

use axum::response::Response;
use maud::{Html, html};
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{ListExperimentsRequest, ListNodeClassesRequest};
use trainyard_shared::file::MAX_FILE_BYTES;
use trainyard_shared::job::first_run::DEFAULT;

use super::draft::Draft;
use super::verdict::Verdict;
use super::{EXPERIMENT, new_site};
use crate::assets;
use crate::auth::rights::{Rights, workspace_of};
use crate::auth::visitor::{Visitor, hidden};
use crate::data::calls;
use crate::view::layout::Page;
use crate::view::text::{ids, last, sentence};
use crate::view::widgets::posted;

/// Most workspaces whose experiments are offered.
const WORKSPACES: usize = 50;
/// Fields in the folded part of the form.
const MORE: [&str; 7] = [
    "cpus",
    "memory",
    "retries",
    "priority",
    "directory",
    "logs",
    "environment",
];

/// What the visitor can choose from. A user who may not list these can still type them.
#[derive(Debug, Default)]
pub(super) struct Choices {
    /// `WORKSPACE/EXPERIMENT`.
    places: Vec<String>,
    /// `WORKSPACE/CLUSTER`, with the GPUs of one node if they are known.
    clusters: Vec<(String, Option<usize>)>,
    /// Whether the first job creates a workspace and a cluster.
    is_new_site: bool,
}

impl Choices {
    pub(super) async fn of(visitor: &Visitor) -> Self {
        let (calls, rights) = (visitor.calls(), visitor.rights());
        let (places, clusters) = tokio::join!(places(&calls, rights), clusters(&calls, rights));
        let (mut places, clusters) = (places.unwrap_or_default(), clusters.unwrap_or_default());
        let is_new_site = clusters.is_empty() && new_site::is_needed(visitor).await;
        if is_new_site && places.is_empty() {
            places.push(format!("{DEFAULT}/{EXPERIMENT}"));
        }
        Self {
            places,
            clusters,
            is_new_site,
        }
    }

    /// Fills in the defaults of an empty form.
    pub(super) fn suggest(&self, draft: &mut Draft) {
        match &self.places[..] {
            [] => draft.set("create", "1"),
            [only] => draft.set("place", only),
            _ => {}
        }
        let has_no_gpus =
            !self.clusters.is_empty() && self.clusters.iter().all(|(_, gpus)| *gpus == Some(0));
        draft.set("gpus", if has_no_gpus { "0" } else { "1" });
        draft.set("nodes", "1");
    }
}

async fn places(calls: &Calls, rights: &Rights) -> Result<Vec<String>, Status> {
    let mut client = calls.experiments();
    let mut places = Vec::new();
    let workspaces = calls::workspaces(calls).await?;
    let workspaces = workspaces.iter().filter(|it| rights.submit(&it.name));
    for workspace in workspaces.take(WORKSPACES) {
        let request = ListExperimentsRequest {
            parent: workspace.name.clone(),
            ..ListExperimentsRequest::default()
        };
        // A workspace that cannot be read does not hide the others.
        if let Ok(found) = client.list_experiments(request).await {
            let found = found.into_inner().experiments;
            places.extend(found.iter().map(|it| ids(&it.name)));
            places.extend(
                found
                    .is_empty()
                    .then(|| format!("{}/{EXPERIMENT}", last(&workspace.name))),
            );
        }
    }
    Ok(places)
}

async fn clusters(calls: &Calls, rights: &Rights) -> Result<Vec<(String, Option<usize>)>, Status> {
    let mut client = calls.nodes();
    let classes = client.list_node_classes(ListNodeClassesRequest::default());
    let (clusters, classes) = tokio::join!(calls::clusters(calls), classes);
    let classes = classes
        .map(|it| it.into_inner().node_classes)
        .unwrap_or_default();
    let usable = clusters?.into_iter().filter(|cluster| {
        rights.submit(workspace_of(&cluster.name))
            || cluster.shared_with.iter().any(|guest| rights.submit(guest))
    });
    Ok(usable
        .map(|cluster| {
            let class = classes
                .iter()
                .find(|it| last(&it.name).eq_ignore_ascii_case(last(&cluster.node_class)));
            let gpus = class.and_then(|class| Some(class.inventory.as_ref()?.gpus.len()));
            (ids(&cluster.name), gpus)
        })
        .collect())
}

/// The page with its values and remarks.
#[derive(Debug)]
pub(super) struct Form<'a> {
    pub(super) draft: &'a Draft,
    pub(super) choices: &'a Choices,
    pub(super) verdict: &'a Verdict,
    /// Identifies the job whose warnings the page shows. Submitting that job unchanged accepts
    /// them.
    pub(super) warned: Option<String>,
    /// The ID of the request, if the page is the response to its own form.
    pub(super) request: Option<&'a str>,
}

impl Form<'_> {
    pub(super) fn draw(&self, visitor: &Visitor) -> Response {
        let is_file = self.draft.is_file;
        let body = html! {
            link rel="stylesheet" href=(assets::address("list.css"));
            script src=(assets::address("submit.js")) defer {}
            h1 { "New job" }
            // Enter presses the first button of a form.
            button type="submit" form="new-job" hidden {}
            nav.subtabs aria-label="How to describe the job" {
                @for (value, label, is_current) in [("form", "Form", !is_file), ("file", "Job file", is_file)] {
                    button type="submit" form="new-job" name="convert" value=(value) formnovalidate aria-current=[is_current.then_some("true")] { (label) }
                }
            }
            @if self.request.is_some() { (posted(if is_file { "/ui/submit?as=file" } else { "/ui/submit" })) }
            @if self.choices.is_new_site { p.remark { "This site has no cluster yet. Your first job creates the workspace and the cluster " code { (DEFAULT) } "." } }
            (self.verdict.draw(self.draft.get("text")))
            form #new-job.submit.new-job method="post" action="/ui/submit" {
                (hidden(visitor))
                input type="hidden" name="request" value=(self.request.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned));
                @for (name, value) in self.draft.others() { input type="hidden" name=(name) value=(value); }
                @if let Some(warned) = &self.warned { input type="hidden" name="warned" value=(warned); }
                (self.place())
                @if is_file { (self.file()) } @else { (self.fields()) }
                p.buttons {
                    button.main type="submit" { @if self.warned.is_some() { "Submit anyway" } @else { "Submit" } }
                    button type="submit" name="check" value="1" { "Validate and estimate" }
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

    fn place(&self) -> Html {
        let Choices {
            places, clusters, ..
        } = self.choices;
        let place = places
            .first()
            .map_or_else(String::new, |it| format!("For example, {it}"));
        html! {
            div.card { div.fields {
                (self.input("name", "Name", "train-1", ""))
                (self.input("place", "Workspace/experiment", &place, ""))
                (self.input("cluster", "Cluster", if self.draft.is_file { "The file's, or the default" } else { "The workspace's default" }, ""))
                (self.select("exists", "If the name is taken", &[("", "Refuse the job"), ("new", "Start with empty directories"), ("continue", "Continue with the last job's files")]))
                label.check.full {
                    input type="checkbox" name="create" value="1" checked[!self.draft.get("create").is_empty()];
                    " Create the experiment if it does not exist"
                }
                datalist #places { @for place in places { option value=(place) {} } }
                datalist #clusters { @for (name, gpus) in clusters { option value=(name) data-gpus=[gpus] {} } }
            } }
        }
    }

    fn file(&self) -> Html {
        html! {
            div.card { div.fields {
                label.full { "Job specification (YAML or JSON)"
                    // A browser drops the first line feed.
                    textarea #text name="text" rows="22" spellcheck="false" required { "\n" (self.draft.get("text")) }
                }
                label.full.script-only { "Load a job file" input #file type="file" accept=".yaml,.yml,.json" data-most=(MAX_FILE_BYTES); }
            } }
        }
    }

    fn fields(&self) -> Html {
        let is_used =
            |name: &&str| !self.draft.get(name).is_empty() || !self.verdict.at(name).is_empty();
        html! {
            div.card { div.fields {
                (self.area("command", "Command", "python train.py --lr 0.001", "Runs in bash, once on each node."))
                div.full { (self.input("image", "Container image", "pytorch/pytorch:latest", "Leave empty to run directly on the node.")) }
            } }
            div.card { div.fields {
                (self.input("gpus", "GPUs per node", "Whole node", "Leave empty to take whole nodes with all their GPUs."))
                (self.input("nodes", "Nodes", "1", ""))
                (self.input("time", "Time limit", "Default of the cluster", "Example: 30m, 4h, 2d or unlimited. Shorter jobs can start sooner."))
                p #cost.full.script-only role="status" {}
            } }
            details.card open[MORE.iter().any(is_used)] {
                summary { "More options" }
                div.fields {
                    (self.input("cpus", "CPUs per node", "", ""))
                    (self.input("memory", "Memory per node", "16G", ""))
                    (self.input("retries", "Retries after a failure", "0", ""))
                    (self.select("priority", "Priority", &[("", "Normal"), ("low", "Low"), ("high", "High")]))
                    (self.input("directory", "Working directory", "", "Default: a directory on the node."))
                    (self.input("logs", "Log directory", "", "Default: the workspace's default storage."))
                    (self.area("environment", "Environment variables", "NAME=VALUE", "One on each line."))
                }
            }
        }
    }

    fn invalid(&self, name: &str) -> Option<&'static str> {
        (!self.verdict.at(name).is_empty()).then_some("true")
    }

    fn input(&self, name: &str, label: &str, example: &str, hint: &str) -> Html {
        let is_number = ["gpus", "nodes", "cpus", "retries"].contains(&name);
        let list = ["place", "cluster"]
            .contains(&name)
            .then(|| format!("{name}s"));
        html! {
            label { (label)
                input id=(name) name=(name) value=(self.draft.get(name)) placeholder=(example) list=[list]
                    type=(if is_number { "number" } else { "text" }) min=[is_number.then_some(0)]
                    required[name == "name" || name == "place"] aria-invalid=[self.invalid(name)] autocomplete="off" spellcheck="false";
                (self.notes(name, hint))
            }
        }
    }

    fn select(&self, name: &str, label: &str, options: &[(&str, &str)]) -> Html {
        html! {
            label { (label)
                select id=(name) name=(name) {
                    @for (value, label) in options { option value=(value) selected[self.draft.get(name) == *value] { (label) } }
                }
                (self.notes(name, ""))
            }
        }
    }

    fn area(&self, name: &str, label: &str, example: &str, hint: &str) -> Html {
        html! {
            label.full { (label)
                textarea id=(name) name=(name) rows="3" placeholder=(example) required[name == "command"]
                    aria-invalid=[self.invalid(name)] spellcheck="false" { "\n" (self.draft.get(name)) }
                (self.notes(name, hint))
            }
        }
    }

    fn notes(&self, name: &str, hint: &str) -> Html {
        html! {
            @for remark in self.verdict.at(name) { span.field-error { (sentence(remark)) } }
            @if !hint.is_empty() { small { (hint) } }
        }
    }
}
