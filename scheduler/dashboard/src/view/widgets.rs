//! Small pieces of markup that several pages have.

use maud::{Markup, html};
use tonic::{Code, Status};

use crate::auth::visitor::{Visitor, hidden};
use crate::view::text;

/// A button that does something. With a question the page asks first.
pub(crate) fn button(
    visitor: &Visitor,
    address: &str,
    text: &str,
    question: Option<&str>,
) -> Markup {
    html! {
        form.inline method="post" action=(address) data-question=[question] {
            (hidden(visitor))
            button type="submit" { (text) }
        }
    }
}

/// What could not be read, in place of it.
pub(crate) fn refused(status: &Status) -> Markup {
    html! {
        p.quiet {
            @if status.code() == Code::PermissionDenied { "You do not have permission to see this." }
            @else { (text::sentence(status.message())) }
        }
    }
}

/// Parts of a whole as a bar. The same numbers stand in words beside it.
pub(crate) fn bar(parts: &[(&str, u64)]) -> Markup {
    let total: u64 = parts.iter().map(|(_, value)| value).sum();
    let share = |value: u64| 100.0 * value as f64 / total.max(1) as f64;
    let mut from = 0.0;
    let parts = parts
        .iter()
        .filter(|(_, value)| *value > 0)
        .map(|(class, value)| {
            let x = from;
            from += share(*value);
            (class, format!("{x:.2}%"), format!("{:.2}%", share(*value)))
        });
    html! {
        svg.bar width="100%" height="12" aria-hidden="true" {
            @for (class, x, width) in parts { rect class=(class) x=(x) width=(width) height="12" {} }
        }
    }
}
