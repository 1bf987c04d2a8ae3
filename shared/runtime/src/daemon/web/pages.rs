//! A few short pages, such as `/metrics`, for daemons that serve nothing else over HTTP.

use std::future::ready;
use std::sync::Arc;

use http::header::{ALLOW, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use tokio::net::TcpListener;

use super::{Caller, Certificate, serve};
use crate::daemon::prometheus;

/// What a page answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// A page of metrics.
    Metrics(String),
    /// The health check passed.
    Well,
    /// The health check failed for this reason.
    Ill(&'static str),
    /// A token is required. The text says where it is configured.
    Closed(&'static str),
    /// There is no such page.
    Unknown,
}

/// Serves until the future is dropped. `answer` receives the path, the caller and the headers.
pub async fn serve_pages(
    listener: TcpListener,
    certificate: Option<Arc<Certificate>>,
    answer: impl Fn(&str, Option<&Caller>, &HeaderMap) -> Answer + Clone + Send + 'static,
) {
    let service = tower::service_fn(move |request: Request<Incoming>| {
        let answer = match *request.method() {
            Method::GET | Method::HEAD => {
                let caller = request.extensions().get::<Caller>();
                response(answer(request.uri().path(), caller, request.headers()))
            }
            _ => {
                let mut refused = text(
                    StatusCode::METHOD_NOT_ALLOWED,
                    "only GET and HEAD are supported\n",
                );
                let allowed = HeaderValue::from_static("GET, HEAD");
                refused.headers_mut().insert(ALLOW, allowed);
                refused
            }
        };
        ready(Ok::<_, !>(answer))
    });
    serve(listener, certificate, service).await;
}

fn response(answer: Answer) -> Response<String> {
    match answer {
        Answer::Metrics(page) => {
            let mut answer = text(StatusCode::OK, page);
            let kind = HeaderValue::from_static(prometheus::CONTENT_TYPE);
            answer.headers_mut().insert(CONTENT_TYPE, kind);
            answer
        }
        Answer::Well => text(StatusCode::OK, "ok\n"),
        Answer::Ill(why) => text(StatusCode::SERVICE_UNAVAILABLE, why),
        Answer::Closed(why) => {
            let mut answer = text(StatusCode::UNAUTHORIZED, why);
            let scheme = HeaderValue::from_static("Bearer");
            answer.headers_mut().insert(WWW_AUTHENTICATE, scheme);
            answer
        }
        Answer::Unknown => text(
            StatusCode::NOT_FOUND,
            "not found; the available paths are /metrics, /healthz and /readyz\n",
        ),
    }
}

fn text(status: StatusCode, text: impl Into<String>) -> Response<String> {
    let mut answer = Response::new(text.into());
    *answer.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    answer.headers_mut().insert(CONTENT_TYPE, kind);
    answer
}
