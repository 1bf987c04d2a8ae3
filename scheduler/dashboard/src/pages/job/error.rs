//! Renders the errors of jobs, clusters and nodes, with their details.

use maud::{Html, html};
use trainyard_proto::v1::BatchAiError;

use crate::view::text::sentence;

/// A list of errors, the original cause first. Details that the message already contains are left
/// out.
pub(crate) fn errors(errors: &[BatchAiError]) -> Html {
    html! {
        @for error in errors {
            @let details: Vec<_> = error.details.iter().filter(|it| !error.message.contains(&it.value)).collect();
            div.problem {
                p { (sentence(&message(error))) " " span.tag title="Error code" { (error.code) } }
                @if !details.is_empty() {
                    dl.facts { @for detail in details { dt { (detail.name) } dd { (detail.value) } } }
                }
            }
        }
    }
}

/// The message without the name of the log directory and the prefix of a node's name, which pages
/// do not use.
pub(super) fn message(error: &BatchAiError) -> String {
    error
        .message
        .replace(" in the stdouterr directory", "")
        .replacen(" on nodes/", " on ", 1)
}
