//! Quotas with their current usage, as `trainyard usage list` reports them.

use maud::{Html, html};
use trainyard_proto::v1::Usage;

use crate::view::text::{amount, last, link, moment};
use crate::view::widgets::bar;

/// Rows of the table.
const ROWS: usize = 50;

/// The quotas that have a limit. `names_workspaces`: they belong to several workspaces.
pub(crate) fn table(usages: &[Usage], names_workspaces: bool) -> Html {
    let mut limited: Vec<_> = (usages.iter())
        .filter_map(|usage| Some((usage, usage.limit?)))
        .collect();
    // Stable: those that are reached come first.
    limited.sort_by_key(|(usage, limit)| usage.current_value < *limit);
    html! {
        @if limited.is_empty() { p.quiet { "No quota is set." } }
        @else {
            table.plain {
                thead { tr { @if names_workspaces { th { "Workspace" } } th { "Quota" } th.number { "Used" } th.bars {} } }
                tbody { @for (usage, limit) in limited.iter().take(ROWS) { tr {
                    @let is_full = usage.current_value >= *limit;
                    @if names_workspaces { td.name { @if usage.workspace.is_empty() { "The whole site" } @else { (link(&usage.workspace)) } } }
                    td {
                        @match usage.name.split_once(':') {
                            Some((name, model)) => { (label(name)) " of the model " (model) },
                            None => (label(&usage.name)),
                        }
                        @if is_full { " " span.tag.bad { "reached" } }
                        @if usage.period_start.is_some() { br; span.place { "since " (moment(usage.period_start.as_ref())) } }
                    }
                    td.number { (amount(usage.current_value)) " of " (amount(*limit)) }
                    td.bars {
                        @let used = (if is_full { "broken" } else { "used" }, (usage.current_value * 100.0) as u64);
                        (bar(&[used, ("none", ((limit - usage.current_value) * 100.0) as u64)]))
                    }
                } } }
            }
            @if let Some((next, _)) = limited.get(ROWS) {
                p.quiet { (limited.len() - ROWS) " more, starting with " (last(&next.workspace)) ", are on the pages of their workspaces." }
            }
        }
    }
}

/// The sum of one kind of usage.
pub(crate) fn total<'a>(usages: impl IntoIterator<Item = &'a Usage>, name: &str) -> f64 {
    let named = usages.into_iter().filter(|usage| usage.name == name);
    named.map(|usage| usage.current_value).sum()
}

fn label(name: &str) -> &str {
    match name {
        "clusters" => "Clusters",
        "nodes" => "Nodes",
        "gpus" => "Concurrent GPUs",
        "runningJobs" => "Running jobs",
        "queuedJobs" => "Queued jobs",
        "gpuHours" => "GPU-hours",
        other => other,
    }
}
