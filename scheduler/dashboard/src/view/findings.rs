//! Renders findings of the health model, in the words of `trainyard status`.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_shared::health::Finding;

use crate::view::text::{ago, cut, href, sentence};

/// Characters of a problem in [`brief`].
const BRIEF: usize = 130;

/// One row for each finding, with its remedy.
pub(crate) fn list(findings: &[Finding], now: &Timestamp) -> Html {
    html! {
        ul.findings.full { @for finding in findings { li {
            (severity(finding))
            div {
                a.subtle href=(address(finding)) { (sentence(&finding.problem)) }
                @if finding.since.is_some() { " " span.quiet { (ago(finding.since.as_ref(), now)) } }
                @if !finding.remedy.is_empty() { div.place { (sentence(&finding.remedy)) } }
            }
        } } }
    }
}

/// One short row for each finding.
pub(crate) fn brief(findings: &[Finding]) -> Html {
    html! {
        ul.findings { @for finding in findings { li {
            (severity(finding))
            a.subtle href=(address(finding)) { (cut(&finding.problem, BRIEF)) }
        } } }
    }
}

fn severity(finding: &Finding) -> Html {
    let word = finding.severity.word();
    html! { span class=(format!("state {word}")) { (word) } }
}

fn address(finding: &Finding) -> String {
    match &finding.resources[..] {
        [one] if one.starts_with("nodes/") => href(one),
        [first, ..] if first.starts_with("nodes/") => "/ui/nodes?view=table&sort=state".to_owned(),
        _ => "/ui/health".to_owned(),
    }
}
