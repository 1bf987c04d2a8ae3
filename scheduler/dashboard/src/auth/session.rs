//! Sign-in with an API token, sign-out, and protection of forms against cross-site requests.
//!
//! The cookie contains a short session that the API refuses, and never the token: browsers send
//! cookies to every port of a host. It is also hidden from scripts (`HttpOnly`), from other sites
//! (`SameSite=Strict`) and from unencrypted connections (`Secure`). Signing out ends the
//! session on all schedulers, and so does revoking the token.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Form;
use axum::extract::{FromRequestParts, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{HOST, ORIGIN, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tonic::{Code, Status};
use trainyard_http::Site;
use trainyard_proto::v1::EndSessionRequest;

use crate::auth::form::{Offered, page};
use crate::auth::single_sign_on::delete_own_token;
use crate::auth::visitor::{NAME, SECRET, Visitor, fits, secret, token, tokens};
use crate::failure::Failure;
use crate::view::text::address;
use crate::view::text::inside;

/// How long a sign-out waits for the schedulers.
const SIGN_OUT_WAIT: Duration = Duration::from_secs(10);

impl FromRequestParts<Site> for Visitor {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, site: &Site) -> Result<Self, Response> {
        let Some(token) = token(&parts.headers) else {
            return Err(ask(parts, false));
        };
        match Self::of(site, token).await {
            Ok(visitor) if visitor.rights().any() => Ok(visitor),
            Ok(visitor) => {
                denied(site, visitor.name(), "the user has no role");
                Err(Failure::no_role(visitor.name()).into_response())
            }
            Err(status) if status.code() == Code::Unauthenticated => Err(ask(parts, true)),
            Err(status) => Err(Failure::from(status).into_response()),
        }
    }
}

/// Records in the audit trail that the dashboard itself has refused a request.
pub(crate) fn denied(site: &Site, user: &str, why: &str) {
    site.refused(user, "Dashboard", &Status::permission_denied(why));
}

/// Rejects a form that lacks the visitor's CSRF secret or comes from another origin.
pub(crate) fn check_form(
    secret: &str,
    headers: &HeaderMap,
    fields: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    let sent = fields.get(SECRET).map_or("", String::as_str);
    let same = ring::digest::digest(&ring::digest::SHA256, sent.as_bytes()).as_ref()
        == ring::digest::digest(&ring::digest::SHA256, secret.as_bytes()).as_ref();
    if same && is_ours(headers) {
        return Ok(());
    }
    Err(Failure::new(
        StatusCode::FORBIDDEN,
        "This form is from another session. Nothing was changed. Reload the page and try again.",
    ))
}

/// Whether the `Origin` header is absent or matches this host.
fn is_ours(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match (text(ORIGIN), text(HOST)) {
        (None, _) => true,
        (Some(origin), Some(host)) => origin
            .split_once("://")
            .is_some_and(|(_, origin)| origin.eq_ignore_ascii_case(host)),
        (Some(_), None) => false,
    }
}

/// Redirects a visitor who is not signed in to the form. A page's scripts get a response that they
/// can handle.
fn ask(parts: &Parts, expired: bool) -> Response {
    let wants_page = parts.method == Method::GET && !parts.headers.contains_key("x-part");
    let is_stream = parts
        .headers
        .get(http::header::ACCEPT)
        .is_some_and(|accept| accept.as_bytes().starts_with(b"text/event-stream"));
    if !wants_page || is_stream {
        return Failure::new(
            StatusCode::UNAUTHORIZED,
            "You are no longer signed in. Nothing was changed. Sign in and try again.",
        )
        .into_response();
    }
    let page = parts.uri.path_and_query().map(|path| path.as_str());
    let next = page.filter(|page| *page != "/ui").unwrap_or_default();
    let why = if expired { "token" } else { "" };
    Redirect::to(&address("/ui/sign-in", &[("next", next), ("why", why)])).into_response()
}

/// Serves the sign-in form.
pub(crate) async fn form(
    offered: Offered,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let why = query.get("why").map(|why| match (why.as_str(), offered) {
        ("unconfirmed", _) => {
            "You are signed out in this browser, but the schedulers have not confirmed it. A copy of your session may work for up to \
             eight hours. To end it now, delete its token with `trainyard token delete`."
        }
        (_, Some(_)) => "Your session is no longer valid. Sign in again.",
        (_, None) => "Your session has ended, or your token is no longer valid. Sign in again.",
    });
    let next = query.get("next").map_or("", String::as_str);
    page(StatusCode::OK, next, why, offered)
}

/// Handles a submitted sign-in form.
pub(crate) async fn sign_in(
    State(site): State<Site>,
    offered: Offered,
    headers: HeaderMap,
    Form(form): Form<BTreeMap<String, String>>,
) -> Response {
    let field = |name: &str| {
        form.get(name)
            .map_or("", |value| trainyard_shared::text::token::trim(value))
    };
    let (token, next) = (field("token"), field("next"));
    if !is_ours(&headers) {
        let why = "This form was sent by another site. Sign in here.";
        denied(&site, "", "the sign-in form came from another site");
        return page(StatusCode::FORBIDDEN, next, Some(why), offered);
    }
    let started = if fits(token) {
        site.start_session(token).await
    } else {
        let status = Status::unauthenticated("the sign-in form has no API token");
        site.refused("", "SignIn", &status);
        Err(status)
    };
    let session = match started {
        Ok(session) => session,
        Err(status) if status.code() == Code::Unauthenticated => {
            let why = "This token is not valid. API tokens begin with ty_. Create one with `trainyard token create`.";
            return page(StatusCode::UNAUTHORIZED, next, Some(why), offered);
        }
        Err(status) => return Failure::from(status).into_response(),
    };
    let mut response = Redirect::to(inside(next)).into_response();
    set_cookie(&mut response, &headers, &session, "");
    response
}

/// Ends the session. Removes the cookie even if the schedulers do not respond, and then says so.
pub(crate) async fn sign_out(
    State(site): State<Site>,
    headers: HeaderMap,
    Form(form): Form<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let Some(token) = token(&headers) else {
        return Ok(Redirect::to("/ui/sign-in").into_response());
    };
    check_form(&secret(token), &headers, &form)?;
    let mut next = "/ui/sign-in";
    for session in tokens(&headers) {
        let ended = tokio::time::timeout(SIGN_OUT_WAIT, end(&site, session)).await;
        let is_over = |status: &Status| status.code() == Code::Unauthenticated;
        if !ended.is_ok_and(|ended| ended.as_ref().err().is_none_or(is_over)) {
            next = "/ui/sign-in?why=unconfirmed";
        }
    }
    let mut response = Redirect::to(next).into_response();
    set_cookie(&mut response, &headers, "", "; Max-Age=0");
    Ok(response)
}

async fn end(site: &Site, session: &str) -> Result<(), Status> {
    let user = site.visitor(session).await?;
    if !delete_own_token(&user, session).await {
        let session = session.to_owned();
        (user
            .calls()
            .access()
            .end_session(EndSessionRequest { session }))
        .await?;
    }
    Ok(())
}

/// Sets the session cookie. It is `Secure` unless the form's origin is plain HTTP.
fn set_cookie(response: &mut Response, headers: &HeaderMap, token: &str, more: &str) {
    let origin = headers.get(ORIGIN).map_or(&b""[..], HeaderValue::as_bytes);
    let secure = if origin.starts_with(b"http://") {
        ""
    } else {
        "; Secure"
    };
    let cookie = format!("{NAME}={token}; Path=/ui; HttpOnly; SameSite=Strict{secure}{more}");
    if let Ok(cookie) = HeaderValue::from_str(&cookie) {
        response.headers_mut().insert(SET_COOKIE, cookie);
    }
    super::link::end_session(response, headers);
}

#[cfg(test)]
mod tests {
    use http::header::COOKIE;

    use super::*;

    fn headers(pairs: &[(http::HeaderName, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().cloned();
        pairs
            .map(|(name, value)| (name, HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn the_token_is_found_among_other_cookies() {
        let found = |text| token(&headers(&[(COOKIE, text)])).map(str::to_owned);
        assert_eq!(found("a=b; trainyard=ty_1_x; c=d"), Some("ty_1_x".into()));
        for none in [
            "",
            "trainyard=",
            "xtrainyard=ty_1",
            "trainyard=a b",
            "trainyard=\"ty\"",
        ] {
            assert_eq!(found(none), None, "{none}");
        }
    }

    #[test]
    fn sign_in_redirects_only_within_the_dashboard() {
        for good in ["/ui", "/ui/jobs?state=running", "/ui?x"] {
            assert_eq!(inside(good), good);
        }
        for bad in [
            "",
            "//evil.example",
            "/uix",
            "https://evil.example/ui",
            "/ui/\r\nx",
            "/ui\\x",
        ] {
            assert_eq!(inside(bad), "/ui", "{bad}");
        }
    }

    #[test]
    fn forms_of_other_sites_are_refused() {
        assert!(is_ours(&headers(&[(HOST, "a:1")])));
        assert!(is_ours(&headers(&[(HOST, "a:1"), (ORIGIN, "https://a:1")])));
        for other in ["https://b:1", "null", "https://a", ""] {
            assert!(
                !is_ours(&headers(&[(HOST, "a:1"), (ORIGIN, other)])),
                "{other}"
            );
        }
    }

    #[test]
    fn the_cookie_is_secure_except_over_plain_http() {
        let cookie = |origin| {
            let mut response = Response::default();
            set_cookie(&mut response, &headers(&[(ORIGIN, origin)]), "ty_1", "");
            response.headers()[SET_COOKIE].to_str().unwrap().to_owned()
        };
        let secure = cookie("https://a");
        assert_eq!(
            secure,
            "trainyard=ty_1; Path=/ui; HttpOnly; SameSite=Strict; Secure"
        );
        assert!(!cookie("http://a").contains("Secure"));
        assert!(cookie("null").contains("Secure"));
    }
}
