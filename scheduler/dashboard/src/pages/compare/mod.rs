//! The Compare page for the jobs of a sweep or experiment: the jobs with the best values of a metric, their curves, and their GPU
//! utilisation.

pub(crate) mod parameters;

use axum::extract::{Path, Query};
use axum::response::{Html, Response};
use axum::{Extension, Json};
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::node_service_client::NodeServiceClient;
use trainyard_proto::v1::{ExecutionState, Job, ListJobsRequest, ListNodeMetricsRequest};
use trainyard_shared::job::log_metrics::{
    COUNTERS, Score, is_less_better, metrics, relevance, short,
};

use crate::assets;
use crate::auth::visitor::Visitor;
use crate::data::calls::{self, MOST};
use crate::failure::Failure;
use crate::pages::job;
use crate::pages::job::curves::{self, CurveCache, Curves};
use crate::view::chart::{LINES, chart, sample};
use crate::view::job_state::badge;
use crate::view::layout::Page;
use crate::view::text::{compare_address, count, href, last, number};
use parameters::Results;

/// Jobs in the table.
const ROWS: usize = 50;
/// Pages of jobs that are looked at.
const PAGES: usize = 10;
/// Metrics that can be chosen.
const METRICS: usize = 48;
/// Parameters that have a column.
const PARAMETERS: usize = 6;

/// What the address asks for.
#[derive(Debug)]
struct CompareQuery {
    workspace: String,
    experiment: String,
    /// Id of a sweep; empty: the whole experiment.
    array: String,
    /// Empty: the most relevant metric, such as a loss.
    metric: String,
    /// The highest values first, or the lowest; without it what the name suggests.
    is_least: Option<bool>,
}

impl CompareQuery {
    fn read((workspace, experiment): (String, String), query: &[(String, String)]) -> Self {
        let value = |name: &str| {
            let mut found = query.iter().filter(|(key, _)| key == name);
            found.next().map_or("", |(_, value)| value.trim())
        };
        Self {
            array: value("array").to_owned(),
            metric: value("metric").to_owned(),
            is_least: match value("best") {
                "lowest" => Some(true),
                "highest" => Some(false),
                _ => None,
            },
            workspace,
            experiment,
        }
    }

    fn address(&self, metric: &str, best: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for (key, value) in [
            ("array", self.array.as_str()),
            ("metric", metric),
            ("best", best),
        ] {
            if !value.is_empty() {
                query.append_pair(key, value);
            }
        }
        let query = query.finish();
        format!(
            "{}?{query}",
            compare_address(&self.workspace, &self.experiment, "")
        )
    }

    fn parent(&self) -> String {
        format!(
            "workspaces/{}/experiments/{}",
            self.workspace, self.experiment
        )
    }
}

/// The best jobs.
#[derive(Debug, Default)]
struct Ranking {
    /// What the jobs have printed.
    names: Vec<String>,
    metric: String,
    is_least: bool,
    /// Jobs that were looked at, and how many of them have printed the metric.
    jobs: u64,
    printed: u64,
    /// With their best values, the best first.
    best: Vec<(Score, Job)>,
    results: Results,
}

impl Ranking {
    async fn read(calls: &Calls, wanted: &CompareQuery) -> Result<Self, Status> {
        let mut best = Self {
            metric: wanted.metric.clone(),
            is_least: wanted.is_least.unwrap_or(is_less_better(&wanted.metric)),
            ..Self::default()
        };
        let mut page_token = String::new();
        for _ in 0..PAGES {
            let request = ListJobsRequest {
                parent: wanted.parent(),
                page_size: MOST,
                page_token,
                filter: match wanted.array.as_str() {
                    "" => String::new(),
                    array => format!("array = \"{}\"", array.replace('"', "")),
                },
                ..ListJobsRequest::default()
            };
            let page = calls::jobs(calls, request).await?;
            best.note_names(&page.jobs, wanted);
            for job in page.jobs {
                best.take(job);
            }
            best.sort();
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        Ok(best)
    }

    /// Collects the names of metrics, and chooses one if the address does not.
    fn note_names(&mut self, jobs: &[Job], wanted: &CompareQuery) {
        for metric in jobs.iter().flat_map(metrics) {
            let is_new =
                !COUNTERS.contains(&metric.name.as_str()) && !self.names.contains(&metric.name);
            if is_new && self.names.len() < METRICS {
                self.names.push(metric.name);
            }
        }
        if self.metric.is_empty()
            && let Some(first) = self.names.iter().min_by_key(|name| relevance(name))
        {
            self.metric.clone_from(first);
            self.is_least = wanted.is_least.unwrap_or(is_less_better(first));
        }
    }

    fn take(&mut self, job: Job) {
        self.jobs += 1;
        if let Some(score) = Score::of(&job, &self.metric, self.is_least) {
            self.printed += 1;
            if !score.has_diverged {
                self.results.add(&job, score.best);
            }
            self.best.push((score, job));
        }
    }

    /// Only the best are kept.
    fn sort(&mut self) {
        self.best.sort_by(|(a, _), (b, _)| a.rank(b));
        self.best.truncate(ROWS);
    }
}

/// Draws the page.
pub(crate) async fn page(
    visitor: Visitor,
    Path(ids): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let wanted = CompareQuery::read(ids, &query);
    let best = Ranking::read(&visitor.calls(), &wanted).await?;
    let title = match best.best.first() {
        Some((_, job)) if !wanted.array.is_empty() => {
            let id = last(&job.name);
            format!("{}-*", id.rsplit_once('-').map_or(id, |(id, _)| id))
        }
        _ => wanted.experiment.clone(),
    };
    let body = html! {
        div.title {
            h1 { "Compare " (title) }
            span.quiet { (wanted.workspace) "/" (wanted.experiment) ", " (count(best.jobs, "job")) }
        }
        @if best.names.is_empty() {
            p.empty { "None of these jobs has printed a metric. To compare jobs, print metrics as " code { "loss=0.1" } " or as JSON lines." }
        } @else {
            (choice(&wanted, &best))
            (plots(&wanted, &best))
            section #list data-part { (table(&best)) }
        }
        script src=(assets::address("job.js")) defer {}
    };
    let watched = format!("{}/jobs/", wanted.parent());
    let page = Page {
        title: &format!("Compare {title}"),
        section: "/ui/jobs",
        watches: &[watched.as_str()],
    };
    Ok(page.draw(&visitor, &body))
}

fn choice(wanted: &CompareQuery, best: &Ranking) -> Markup {
    html! {
        p.tabs {
            @for name in &best.names {
                a href=(wanted.address(name, "")) aria-current=[(*name == best.metric).then_some("true")] { (name) } " "
            }
            span.space {}
            @for (word, is_least) in [("lowest", true), ("highest", false)] {
                a href=(wanted.address(&best.metric, word)) aria-current=[(best.is_least == is_least).then_some("true")] { "Sort " (word) " first" } " "
            }
        }
    }
}

/// The places of the curves. The page fetches them.
fn plots(wanted: &CompareQuery, best: &Ranking) -> Markup {
    let query = |jobs: &mut dyn Iterator<Item = &Job>| {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("metric", &best.metric);
        for job in jobs {
            query.append_pair("job", last(&job.name));
        }
        query.finish()
    };
    let shown = || best.best.iter().take(LINES).map(|(_, job)| job);
    let running = || shown().filter(|job| job.execution_state() == ExecutionState::Running);
    let address = compare_address(&wanted.workspace, &wanted.experiment, "");
    let beside = html! {
        @if running().next().is_some() {
            section.card #metrics data-source=(format!("{address}/use?{}", query(&mut running()))) {
                h2 { "GPU utilisation" }
                div #curves { p.quiet { "Loading…" } }
                p.quiet { "Running jobs only, from 0 to 100 %, since this page was opened." }
            }
        }
        (best.results.draw(&best.metric))
    };
    html! {
        div.columns {
            section.card {
                h2 { (best.metric) " of the best " (shown().count()) }
                div #plots data-load=(format!("{address}/curves?{}", query(&mut shown()))) data-every=(if running().next().is_some() { "20 s" } else { "" }) {
                    p.quiet { "Reading the logs…" }
                }
            }
            @if !beside.0.is_empty() { div { (beside) } }
        }
    }
}

fn table(best: &Ranking) -> Markup {
    let mut names: Vec<&str> = Vec::new();
    for (name, _) in best.best.iter().flat_map(|(_, job)| parameters::of(job)) {
        if names.len() < PARAMETERS && !names.contains(&name) {
            names.push(name);
        }
    }
    html! {
        @if best.best.is_empty() { p.empty { "No job has printed " code { (best.metric) } "." } }
        @else {
            table.list {
                thead { tr {
                    th { "" } th { "Job" } @for name in &names { th.number { (name) } }
                    th.number { (if best.is_least { "Lowest" } else { "Highest" }) } th.number.wide { "Last" } th { "State" }
                } }
                tbody { @for (place, (score, job)) in best.best.iter().enumerate() { tr {
                    td { @if place < LINES { (sample(place)) } }
                    td.name { a href=(href(&job.name)) { (last(&job.name)) } }
                    @for name in &names {
                        td.number { @if let Some((_, value)) = parameters::of(job).find(|(own, _)| own == name) { (crate::view::text::cut(value, 40)) } }
                    }
                    td.number { strong { (short(score.best)) } }
                    td.number.wide { (short(score.last)) }
                    td { (badge(job)) @if score.has_diverged { " " span.state.warning { "diverged" } } }
                } } }
            }
            p.quiet { (number(best.printed)) " of " (count(best.jobs, "job")) " printed " code { (best.metric) } "." }
        }
    }
}

/// The jobs that an address names, as far as the visitor may read them.
async fn jobs(
    calls: &Calls,
    wanted: &CompareQuery,
    query: &[(String, String)],
) -> Vec<(usize, Job)> {
    let ids = query
        .iter()
        .filter(|(key, _)| key == "job")
        .map(|(_, id)| id);
    let mut asked = JoinSet::new();
    for (place, id) in ids.take(LINES).enumerate() {
        let ids = (
            wanted.workspace.clone(),
            wanted.experiment.clone(),
            id.clone(),
        );
        let calls = calls.clone();
        asked.spawn(
            async move { Some((place, job::get(&calls, &job::name(&ids).ok()?).await.ok()?)) },
        );
    }
    let mut jobs: Vec<_> = all(asked).await.into_iter().flatten().collect();
    jobs.sort_by_key(|(place, _)| *place);
    jobs
}

async fn all<T: 'static>(mut asked: JoinSet<T>) -> Vec<T> {
    let mut answers = Vec::new();
    while let Some(answer) = asked.join_next().await {
        answers.extend(answer);
    }
    answers
}

/// The curves of one metric.
pub(crate) async fn curves(
    visitor: Visitor,
    Extension(known): Extension<CurveCache>,
    Path(ids): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Html<String> {
    let wanted = CompareQuery::read(ids, &query);
    let calls = visitor.calls();
    let mut asked = JoinSet::new();
    for (place, job) in jobs(&calls, &wanted, &query).await {
        let (calls, known) = (calls.clone(), known.clone());
        asked.spawn(async move {
            let curves = curves::of(&calls, &known, &job).await.unwrap_or_default();
            (place, job, curves)
        });
    }
    let mut found = all(asked).await;
    found.sort_by_key(|(place, _, _)| *place);
    // Along different counters the curves would say nothing about each other.
    let printed = found
        .iter()
        .filter_map(|(_, _, curves)| curves.find(&wanted.metric));
    let alongs: Vec<&str> = printed.map(|curve| curve.along).collect();
    let along = alongs.first().copied().unwrap_or_default();
    let is_mixed = alongs.iter().any(|other| *other != along);
    let points = |curves: &Curves| -> Vec<(f64, f64)> {
        let points = curves
            .find(&wanted.metric)
            .map_or(&[][..], |curve| &curve.points);
        if !is_mixed {
            return points.to_vec();
        }
        let values = points.iter().map(|(_, value)| *value);
        (0_u32..).map(f64::from).zip(values).collect()
    };
    let labels = found
        .iter()
        .map(|(_, job, curves)| (last(&job.name), points(curves)));
    let labels: Vec<(&str, Vec<(f64, f64)>)> = labels.collect();
    let lines: Vec<(&str, &[(f64, f64)])> = labels
        .iter()
        .map(|(label, points)| (*label, points.as_slice()))
        .collect();
    let drawn = html! {
        (chart("large", &lines, if is_mixed { "value" } else { along }))
        ul.lines { @for (place, (label, _)) in lines.iter().enumerate() { li { (sample(place)) " " (label) } } }
    };
    Html(drawn.into_string())
}

/// What the jobs use of their GPUs now.
pub(crate) async fn usage(
    visitor: Visitor,
    Path(ids): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Json<Value> {
    let wanted = CompareQuery::read(ids, &query);
    let calls = visitor.calls();
    let mut series = Vec::new();
    for (_, job) in jobs(&calls, &wanted, &query).await {
        let mut client = NodeServiceClient::new(calls.clone());
        let request = ListNodeMetricsRequest {
            job: job.name.clone(),
            ..ListNodeMetricsRequest::default()
        };
        let Ok(found) = client.list_node_metrics(request).await else {
            continue;
        };
        let nodes = found.into_inner().nodes;
        let gpus: Vec<_> = nodes
            .iter()
            .flat_map(|node| &node.gpus)
            .filter(|gpu| gpu.job == job.name)
            .collect();
        if gpus.is_empty() {
            continue;
        }
        let busy: f64 = gpus.iter().map(|gpu| f64::from(gpu.busy_percent)).sum();
        series.push(json!({
            "label": last(&job.name),
            "percent": (busy / gpus.len() as f64).round(),
            "memory": gpus.iter().map(|gpu| gpu.memory_bytes).sum::<u64>(),
            "totalMemory": gpus.iter().map(|gpu| gpu.total_memory_bytes).sum::<u64>(),
        }));
    }
    Json(json!({ "series": series, "problems": ["None of these jobs is using a GPU."] }))
}
