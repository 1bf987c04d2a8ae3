//! Renders the errors of jobs, clusters and nodes, with their details.

use crate::view::text::sentence;
use maud::{Markup, html};
use trainyard_proto::v1::BatchAiError;

/// A list of them, the first cause first.
pub(crate) fn errors(errors: &[BatchAiError]) -> Markup {
    html! {
        @for error in errors {
            div.problem {
                p { strong { (error.code) } " " (sentence(&error.message)) }
                @if !error.details.is_empty() {
                    dl.facts { @for detail in &error.details { dt { (detail.name) } dd { (detail.value) } } }
                }
            }
        }
    }
}
