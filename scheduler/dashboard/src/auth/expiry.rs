//! The warning on every page when the session's token expires soon.

use maud::{Html, html};

use crate::auth::visitor::Visitor;
use crate::view::text::{now, relative};

/// The warning, or nothing.
pub(crate) fn banner(visitor: &Visitor) -> Html {
    html! {
        @if let Some(end) = visitor.rights().token_expiry() {
            p.remark #expiry role="status" {
                "Your session's token expires " (relative(&end, &now())) ". "
                a href="/ui/sign-in" { "Sign in again" } ", with single sign-on or a new token from " code { "trainyard token create" } "."
            }
        }
    }
}
