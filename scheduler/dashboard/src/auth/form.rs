//! The sign-in page, and the page to which users return after they have signed in.

use axum::Extension;
use axum::response::{IntoResponse, Response};
use http::header::CACHE_CONTROL;
use http::{HeaderValue, StatusCode};
use maud::html;

use crate::auth::visitor::MAX_TOKEN;
use crate::view::layout;
use crate::view::text::sentence;

/// Where a single sign-on starts.
pub(crate) const START: &str = "/ui/sso";

/// An extension of every request on a site that has an identity provider.
#[derive(Debug, Clone, Copy)]
pub struct SingleSignOn {
    /// Whether the port uses TLS.
    pub is_tls: bool,
}

/// How handlers receive it.
pub(crate) type Offered = Option<Extension<SingleSignOn>>;

/// The form, with the reason why it is shown.
pub(crate) fn page(
    status: StatusCode,
    next: &str,
    why: Option<&str>,
    offered: Offered,
) -> Response {
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("next", next)
        .finish();
    let body = html! {
        form.sign-in method="post" action="/ui/sign-in" {
            h1 { "Trainyard" }
            @if let Some(why) = why { p.problem role="alert" { (sentence(why)) } }
            @if offered.is_some() {
                a.button.main #sso href={ (START) "?" (query) } { "Sign in with single sign-on" }
                p.quiet { "Or sign in with a token:" }
            }
            label for="token" { "API token" }
            input #token name="token" type="password" required autofocus[offered.is_none()] autocomplete="current-password" spellcheck="false"
                maxlength=(MAX_TOKEN) placeholder="ty_…";
            input type="hidden" name="next" value=(next);
            button.main type="submit" { "Sign in" }
            p.quiet { "Create a token with " code { "trainyard token create" } ". You get the permissions of the token's user." }
        }
    };
    let mut response = (status, layout::bare("Sign in", &body)).into_response();
    response
        .headers_mut()
        .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
