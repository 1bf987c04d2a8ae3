//! A job's current GPU, CPU and memory usage. The page draws curves of these values while it is open; schedulers do not store them.

use axum::Json;
use axum::extract::Path;
use maud::{Markup, html};
use serde_json::{Value, json};
use trainyard_proto::v1::node_service_client::NodeServiceClient;
use trainyard_proto::v1::{Job, ListNodeMetricsRequest};

use super::lookup::{Ids, is_live, name};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::text::{href, last};

/// GPUs that get a curve.
const CURVES: usize = 64;

/// The place of the curves. The script fills it.
pub(super) fn card(job: &Job) -> Markup {
    html! {
        @if is_live(job) {
            section.card #metrics data-source=(format!("{}/metrics", href(&job.name))) {
                h2 { "Resource usage" }
                div #curves { p.quiet { "Loading…" } }
                p.quiet { "From 0 to 100 %, since this page was opened." }
            }
        }
    }
}

/// The numbers.
pub(crate) async fn metrics(
    visitor: Visitor,
    Path(ids): Path<Ids>,
) -> Result<Json<Value>, Failure> {
    let job = name(&ids)?;
    let mut client = NodeServiceClient::new(visitor.calls());
    let request = ListNodeMetricsRequest {
        job: job.clone(),
        ..ListNodeMetricsRequest::default()
    };
    let nodes = client.list_node_metrics(request).await?.into_inner().nodes;
    let mut series = Vec::new();
    for node in &nodes {
        let label = last(&node.node);
        for gpu in node.gpus.iter().filter(|gpu| gpu.job == job) {
            series.push(json!({
                "label": format!("{label} GPU {}", gpu.index),
                "percent": gpu.busy_percent,
                "memory": gpu.memory_bytes,
                "totalMemory": gpu.total_memory_bytes,
            }));
        }
        for attempt in node.attempts.iter().filter(|attempt| attempt.job == job) {
            let share = attempt.cpus / f64::from(node.total_cpus.max(1));
            series.push(json!({
                "label": format!("{label} CPU"),
                "percent": (share * 100.0).round(),
                "cpus": attempt.cpus,
                "memory": attempt.memory_bytes,
                "totalMemory": node.total_memory_bytes,
            }));
        }
    }
    series.truncate(CURVES);
    let problems: Vec<&str> = nodes
        .iter()
        .map(|node| node.error.as_str())
        .filter(|error| !error.is_empty())
        .take(3)
        .collect();
    Ok(Json(json!({ "series": series, "problems": problems })))
}
