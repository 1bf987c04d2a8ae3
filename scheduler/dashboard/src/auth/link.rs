//! Sign-in with a link that contains a session, as `trainyard dev` prints it, or an API token. A
//! redirect removes it from the address bar. No other page may send a browser here, or it could
//! sign the user in to an account of its choice.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{HOST, SET_COOKIE};
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use tonic::{Code, Status};
use trainyard_http::Site;

use crate::auth::form::{Offered, page};
use crate::auth::visitor::{Visitor, cookies, fits, link_cookie, own_port};
use crate::failure::Failure;

/// Starts a session and redirects to the overview.
pub(crate) async fn sign_in(
    State(site): State<Site>,
    offered: Offered,
    headers: HeaderMap,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let refuse = |status, why: &str| page(status, "", Some(why), offered);
    if offered.is_some() {
        return refuse(
            StatusCode::FORBIDDEN,
            "This site has single sign-on, and accepts no sign-in links.",
        );
    }
    if headers
        .get("sec-fetch-site")
        .is_some_and(|from| from != "none")
    {
        let why =
            "This link was opened by another page. If it is yours, paste it into the address bar.";
        site.refused(
            "",
            "SignIn",
            &Status::permission_denied("a page opened the sign-in link"),
        );
        return refuse(StatusCode::FORBIDDEN, why);
    }
    let started = match query.get("token").filter(|token| fits(token)) {
        Some(session) if session.starts_with("tys_") => {
            Visitor::of(&site, session).await.map(|_| session.clone())
        }
        Some(token) => site.start_session(token).await,
        None => Err(Status::unauthenticated("the link has no API token")),
    };
    match started {
        Ok(session) => {
            let secure = if is_loopback(&headers) {
                ""
            } else {
                "; Secure"
            };
            // Each port leaves a cookie of its own, so none is kept for more than a day.
            let value =
                format!("{session}; Path=/ui; HttpOnly; SameSite=Strict; Max-Age=86400{secure}");
            let mut response = Redirect::to("/ui").into_response();
            // The other schedulers of `trainyard dev` are on the same host.
            let others = site.schedulers().await.into_iter();
            let others = others.filter_map(|it| it.dashboard.parse::<Uri>().ok()?.port_u16());
            let others = others.filter(|_| is_loopback(&headers));
            for port in BTreeSet::from_iter(others.chain([own_port(&headers)])) {
                set_cookie(&mut response, port, &value);
            }
            response
        }
        Err(status) if status.code() == Code::Unauthenticated => refuse(
            StatusCode::UNAUTHORIZED,
            "This link is incomplete or has expired, or you have signed out of it. Open a newer link, or sign in with a token.",
        ),
        Err(status) => Failure::from(status).into_response(),
    }
}

/// Removes the cookie of a link, if the request has one.
pub(super) fn end_session(response: &mut Response, headers: &HeaderMap) {
    let port = own_port(headers);
    if cookies(headers, &link_cookie(port)).next().is_some() {
        set_cookie(response, port, "; Path=/ui; Max-Age=0");
    }
}

fn set_cookie(response: &mut Response, port: u16, value: &str) {
    if let Ok(cookie) = HeaderValue::from_str(&format!("{}={value}", link_cookie(port))) {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
}

/// Whether the browser talks to its own host, where the port may lack TLS.
fn is_loopback(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).map_or(&b""[..], HeaderValue::as_bytes);
    ["127.0.0.1:", "localhost:", "[::1]:"]
        .iter()
        .any(|name| host.starts_with(name.as_bytes()))
}
