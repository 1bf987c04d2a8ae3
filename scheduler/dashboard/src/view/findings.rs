//! Renders findings of the health model, in the words of `trainyard status`.

use maud::{Markup, html};
use prost_types::Timestamp;
use trainyard_shared::health::Finding;

use crate::view::text::sentence;
use crate::view::text::{ago, href};

/// One row for each finding.
pub(crate) fn list(findings: &[Finding], now: &Timestamp) -> Markup {
    html! {
        ul.rows {
            @for finding in findings {
                @let word = finding.severity.word();
                li {
                    span class=(format!("state {word}")) { (word) } " "
                    a href=(address(finding)) { (finding.problem) }
                    @if finding.since.is_some() { " " span.quiet { (ago(finding.since.as_ref(), now)) } }
                    @if !finding.remedy.is_empty() { br; span.quiet { (sentence(&finding.remedy)) } }
                }
            }
        }
    }
}

fn address(finding: &Finding) -> String {
    match &finding.resources[..] {
        [one] if one.starts_with("nodes/") => href(one),
        [first, ..] if first.starts_with("nodes/") => "/ui/nodes".to_owned(),
        _ => "/ui/members".to_owned(),
    }
}
