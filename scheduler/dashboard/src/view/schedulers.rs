//! The banner that every page shows while schedulers are missing, and the table of what this
//! scheduler knows about the others.

use maud::{Html, html};
use trainyard_http::Scheduler;

use crate::auth::visitor::Visitor;

/// Whether the schedulers are known, and none of them is the leader.
pub(crate) fn is_leaderless(schedulers: &[Scheduler]) -> bool {
    !schedulers.is_empty() && !schedulers.iter().any(|it| it.leads)
}

/// The banner, and the hidden links that `page.js` offers when this scheduler stops responding.
pub(crate) fn banner(visitor: &Visitor) -> Html {
    let all = visitor.schedulers();
    let missing: Vec<String> = (all.iter().filter(|it| !it.responds))
        .map(|it| it.id.to_string())
        .collect();
    let is_leaderless = is_leaderless(all);
    html! {
        @if is_leaderless || !missing.is_empty() {
            p.banner.bad[is_leaderless] {
                strong { (all.len() - missing.len()) " of " (all.len()) " schedulers respond." }
                @match missing.as_slice() {
                    [] => {},
                    [one] => { " Scheduler " (one) " is missing." },
                    several => { " Schedulers " (several.join(", ")) " are missing." },
                }
                @if is_leaderless { " There is no leader, so no new jobs start and this page may be out of date." }
                @else { " Jobs are not affected." }
                @if visitor.rights().read_site() { " " a href="/ui/health" { "Site health" } }
            }
        }
        span #others hidden {
            @for other in all.iter().filter(|it| !it.is_local && is_link(&it.dashboard)) {
                a href=(other.dashboard) { "Scheduler " (other.id) }
            }
        }
    }
}

/// The schedulers as this one sees them. Needs no leader.
pub(crate) fn table(schedulers: &[Scheduler]) -> Html {
    html! {
        table.plain {
            thead { tr { th { "Scheduler" } th { "Status" } th { "Address" } } }
            tbody { @for it in schedulers { tr {
                td {
                    @if is_link(&it.dashboard) { a href=(it.dashboard) { (it.id) } } @else { (it.id) }
                    @if it.is_local { " " span.tag { "serves this page" } }
                }
                td {
                    @if !it.responds { span.state.silent { "not responding" } }
                    @else { span.state.succeeded { @if it.leads { "leader" } @else { "responding" } } }
                }
                td { code { (it.address) } }
            } } }
        }
    }
}

/// Whether the text is the URL of a web page.
pub(crate) fn is_link(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("http://")
}
