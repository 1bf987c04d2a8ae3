//! Sign-in at the identity provider, with the authorization code flow. The schedulers'
//! `LoginService` does all the checking.
//!
//! The encrypted state of the flow is in a cookie. It ties the provider's response to the browser
//! that started the sign-in, and lets any scheduler under the same host name finish it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{Query, RawQuery, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{HOST, REFRESH, SET_COOKIE};
use http::{HeaderMap, HeaderValue, StatusCode};
use maud::html;
use tonic::{Code, Status};
use trainyard_grpc::login_service_client::LoginServiceClient;
use trainyard_http::{Site, User};
use trainyard_proto::v1::{
    DeleteTokenRequest, FinishSingleSignOnRequest, ListTokensRequest, LoginRequest,
    StartSingleSignOnRequest, Token,
};

use crate::auth::form::{Offered, START, page};
use crate::auth::visitor::{NAME, cookies};
use crate::view::layout;
use crate::view::text::inside;

/// Where the provider sends the browser.
pub(crate) const CALLBACK: &str = "/ui/sso/callback";
/// The cookie of a sign-in in progress.
const FLOW: &str = "trainyard-sso";
/// The longest address to return to. Browsers limit the size of a cookie.
const MAX_NEXT: usize = 1_000;
/// How often, and at what intervals, a leader is looked for.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(500);
/// The description of the token behind a session. No one ever sees that token.
const DESCRIPTION: &str = "dashboard";

/// Whether the browser uses HTTPS, to this port or to a proxy.
fn is_secure(offered: Offered, headers: &HeaderMap) -> bool {
    let forwarded = headers.get("x-forwarded-proto");
    offered.is_some_and(|it| it.is_tls) || forwarded.is_some_and(|it| it == "https")
}

fn set_cookie(response: &mut Response, is_secure: bool, cookie: &str) {
    let secure = if is_secure { "; Secure" } else { "" };
    if let Ok(cookie) = HeaderValue::from_str(&format!("{cookie}; HttpOnly{secure}")) {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
}

/// `Lax`, because the browser returns from another site.
fn flow_cookie(value: &str, seconds: u32) -> String {
    format!("{FLOW}={value}; Path={START}; SameSite=Lax; Max-Age={seconds}")
}

/// The sign-in form with the reason.
fn refusal(status: &Status, next: &str, offered: Offered) -> Response {
    let code = match status.code() {
        Code::FailedPrecondition | Code::InvalidArgument => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    page(code, next, Some(status.message()), offered)
}

/// Sends the browser to the provider.
pub(crate) async fn start(
    State(site): State<Site>,
    offered: Offered,
    headers: HeaderMap,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let next = query.get("next").filter(|it| it.len() <= MAX_NEXT);
    let next = inside(next.map_or("", String::as_str));
    let is_secure = is_secure(offered, &headers);
    let scheme = if is_secure { "https" } else { "http" };
    let host = headers.get(HOST).and_then(|it| it.to_str().ok());
    let request = StartSingleSignOnRequest {
        redirect_uri: format!("{scheme}://{}{CALLBACK}", host.unwrap_or_default()),
    };
    let mut client = LoginServiceClient::new(site.anonymous_calls());
    let started = match client.start_single_sign_on(request).await {
        Ok(started) => started.into_inner(),
        Err(status) => return refusal(&status, next, offered),
    };
    let mut response = Redirect::to(&started.url).into_response();
    let value = [started.flow.as_slice(), next.as_bytes()].map(hex::encode);
    let cookie = flow_cookie(&value.join("."), started.lifetime_seconds);
    set_cookie(&mut response, is_secure, &cookie);
    response
}

/// Takes the provider's response.
pub(crate) async fn callback(
    State(site): State<Site>,
    offered: Offered,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let cookie = cookies(&headers, FLOW).next().unwrap_or_default();
    let (flow, next) = cookie.split_once('.').unwrap_or_default();
    let next = String::from_utf8(hex::decode(next).unwrap_or_default()).unwrap_or_default();
    let next = inside(&next);
    let request = FinishSingleSignOnRequest {
        flow: hex::decode(flow).unwrap_or_default(),
        callback_query: query.unwrap_or_default(),
    };
    let token = match finish(&site, request).await {
        Ok(token) => token,
        Err(status) => return refusal(&status, next, offered),
    };
    // Not a redirect: it would still count as coming from the provider's site, and the browser
    // would withhold the session cookie.
    let body = html! { p { "You are signed in. " a href=(next) { "Continue" } } };
    let refresh = [(REFRESH, format!("0; url={next}"))];
    let mut response = (refresh, layout::bare("Signed in", &body)).into_response();
    let session = format!("{NAME}={token}; Path=/ui; SameSite=Strict");
    for cookie in [session, flow_cookie("", 0)] {
        set_cookie(&mut response, is_secure(offered, &headers), &cookie);
    }
    response
}

/// The value of the new session.
async fn finish(site: &Site, request: FinishSingleSignOnRequest) -> Result<String, Status> {
    let mut client = LoginServiceClient::new(site.anonymous_calls());
    let finished = client.finish_single_sign_on(request).await?;
    let request = LoginRequest {
        proof: finished.into_inner().proof,
        description: DESCRIPTION.to_owned(),
        ..LoginRequest::default()
    };
    let mut tries = 1;
    loop {
        let status = match client.login(request.clone()).await {
            Ok(response) => return site.start_session(&response.into_inner().value).await,
            Err(status) => status,
        };
        let is_passing = matches!(
            status.code(),
            Code::Unavailable | Code::Aborted | Code::Unknown
        );
        if !is_passing || tries == TRIES {
            return Err(status);
        }
        tries += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Deletes the token if it was made only for this session, and returns whether it has. A token that
/// the user pasted may be in use elsewhere.
pub(crate) async fn delete_own_token(user: &User, session: &str) -> bool {
    let mut client = user.calls().access();
    let parent = format!("users/{}", user.name());
    let name = format!(
        "{parent}/tokens/{}",
        session.split('_').nth(1).unwrap_or_default()
    );
    let request = ListTokensRequest {
        parent,
        ..ListTokensRequest::default()
    };
    let listed = client.list_tokens(request).await;
    let is_own = |it: &Token| it.name == name && it.single_sign_on && it.description == DESCRIPTION;
    listed.is_ok_and(|listed| listed.get_ref().tokens.iter().any(is_own))
        && client
            .delete_token(DeleteTokenRequest { name })
            .await
            .is_ok()
}
