//! Error pages, with the matching HTTP status.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::{REFERER, REFRESH, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode, Uri};
use maud::{Html, html};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_http::{Scheduler, Site};

use crate::auth::visitor::{self, Visitor};
use crate::view::layout::{self, Page};
use crate::view::schedulers;
use crate::view::text::inside;
use crate::view::text::sentence;
use crate::view::widgets::posted;

/// Seconds after which a page is loaded again while the schedulers do not answer.
const RELOAD_S: u16 = 5;

/// An error page, with a message for the user.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    status: StatusCode,
    text: String,
    retry: Option<Duration>,
    /// Whether to link to other pages.
    leads_back: bool,
    /// Whether the browser should load the page again.
    reloads: bool,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
            retry: None,
            leads_back: true,
            reloads: false,
        }
    }

    /// For a user who has no role.
    pub(crate) fn no_role(user: &str) -> Self {
        let text = format!(
            "{user} has no role yet, so there is nothing to show. Ask a workspace owner or an administrator to run \
             `trainyard user update -n {user} --grant reader:WORKSPACE`."
        );
        Self {
            leads_back: false,
            ..Self::new(StatusCode::FORBIDDEN, text)
        }
    }

    /// There is no page at this address.
    pub(crate) fn no_page() -> Self {
        Self::new(StatusCode::NOT_FOUND, "This page does not exist.")
    }

    fn title(&self) -> &'static str {
        match self.status {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::FORBIDDEN => "Not allowed",
            StatusCode::UNAUTHORIZED => "Not signed in",
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
                "Temporarily unavailable"
            }
            StatusCode::TOO_MANY_REQUESTS => "Too many requests",
            _ => "Request failed",
        }
    }

    fn body(&self, known: &[Scheduler]) -> Html {
        html! {
            div.failure {
                h1 { (self.title()) }
                p role="alert" { (sentence(&self.text)) }
                @if self.reloads { p.quiet { "This page is loaded again every " (RELOAD_S) " seconds." } }
                @if self.is_temporary() && !known.is_empty() {
                    section.card { h2 { "What this scheduler knows" } (schedulers::table(known)) }
                }
                @if self.status == StatusCode::UNAUTHORIZED { p { a.button href="/ui/sign-in" { "Sign in" } } }
                @else if self.leads_back { p { a.button href="/ui" { "Go to the overview" } } }
            }
        }
    }

    /// Adds the HTTP status and headers to the page.
    fn answer(&self, page: impl IntoResponse) -> Response {
        let mut response = (self.status, page).into_response();
        self.set_headers(&mut response);
        response
    }

    fn set_headers(&self, response: &mut Response) {
        let headers = response.headers_mut();
        if let Some(retry) = self.retry {
            headers.insert(RETRY_AFTER, HeaderValue::from(retry.as_secs().max(1)));
        }
        if self.reloads {
            headers.insert(REFRESH, HeaderValue::from(RELOAD_S));
        }
    }

    /// Whether the schedulers do not answer, as during an election.
    fn is_temporary(&self) -> bool {
        matches!(
            self.status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
        )
    }
}

/// Renders a failure again for a signed-in user, with the navigation and the way to sign out.
pub(crate) async fn draw(State(site): State<Site>, request: Request, next: Next) -> Response {
    // The dashboard's scripts request fragments, not whole pages.
    let is_page = !request.headers().contains_key("x-part");
    let token = visitor::token(request.headers()).map(str::to_owned);
    let is_get = request.method() == Method::GET;
    let referrer = request.headers().get(REFERER).filter(|_| !is_get);
    let referrer = referrer.and_then(|it| it.to_str().ok()?.parse::<Uri>().ok());
    let mut response = next.run(request).await;
    let mut failure = response.extensions_mut().remove::<Failure>();
    if let Some(failure) = &mut failure {
        failure.reloads = is_get && failure.is_temporary();
        failure.set_headers(&mut response);
    }
    let (Some(failure), Some(token), true) = (failure, token, is_page) else {
        return response;
    };
    let Ok(visitor) = Visitor::of(&site, &token).await else {
        return response;
    };
    let page = Page {
        title: failure.title(),
        section: "",
        watches: &[],
    };
    let form = referrer.as_ref().and_then(Uri::path_and_query);
    let form = form.map(|address| inside(address.as_str()));
    let body = html! {
        (failure.body(visitor.schedulers()))
        @if let Some(form) = form { p.failure { a href=(form) { "Back to the form" } } (posted(form)) }
    };
    failure.answer(page.draw(&visitor, &body))
}

/// Keeps the scheduler's message.
impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable | Code::Cancelled | Code::Unknown => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Ok | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        };
        // The library's message for a broken connection does not help users.
        let text = match status.code() {
            Code::Unknown => {
                "The leader changed during the request. Reload the page to see whether the change was applied."
            }
            _ => status.message(),
        };
        let retry = status
            .get_error_details()
            .retry_info()
            .and_then(|retry| retry.retry_delay);
        Self {
            retry,
            ..Self::new(code, text)
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = self.answer(layout::bare(self.title(), &self.body(&[])));
        response.extensions_mut().insert(self);
        response
    }
}
