//! Charges the body of an HTTP request to the scheduler's budget.
//!
//! Each protocol carries its credential in another place, so the sender is decided when the body is
//! first read: the user who has signed in by then, or else an anonymous caller.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http_body::Frame;
use http_body_util::Limited;
use tonic::Status;
use trainyard_http::caller_address;
use trainyard_runtime::rpc::budget::{Budget, Charge};
use trainyard_runtime::tls::Role;

use crate::router::request::MAX_CLIENT_BYTES;

tokio::task_local! {
    static SENDER: Arc<Sender>;
}

/// The sender of one request, and its charge.
struct Sender {
    budget: Budget,
    address: String,
    user: OnceLock<String>,
    /// The size limit for a user.
    max_bytes: usize,
    charge: OnceLock<Result<Charge, Status>>,
}

/// Notes that this user has sent the current request.
pub(super) fn set_user(user: &str) {
    let _ = SENDER.try_with(|sender| sender.user.set(Role::Client(user.to_owned()).to_string()));
}

/// Handles the request, or responds with 503 if its body exceeds the budget.
pub(super) async fn within(budget: Budget, request: Request, next: Next) -> Response {
    let is_upload = request
        .uri()
        .path()
        .starts_with(trainyard_rest::STORAGE_PATH);
    let sender = Arc::new(Sender {
        budget,
        address: caller_address().map_or_else(String::new, |address| address.to_string()),
        user: OnceLock::new(),
        max_bytes: if is_upload {
            trainyard_rest::MAX_STORAGE_BYTES
        } else {
            MAX_CLIENT_BYTES
        },
        charge: OnceLock::new(),
    });
    let request = request.map(|unread| {
        Body::new(ChargedBody {
            sender: Arc::clone(&sender),
            unread,
            limited: None,
        })
    });
    let response = SENDER.scope(Arc::clone(&sender), next.run(request)).await;
    let Some(Err(refusal)) = sender.charge.get() else {
        return response;
    };
    let text = format!("{}\n", refusal.message());
    (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], text).into_response()
}

impl Sender {
    fn charge(&self, body: &Body) -> Result<Charge, Status> {
        let mut charge = match self.user.get() {
            Some(user) => self.budget.for_client(user.clone(), self.max_bytes),
            None => self.budget.for_anonymous(self.address.clone()),
        };
        // Only uploads are larger, and they are passed on in pieces.
        let most = charge.max_message_bytes.min(MAX_CLIENT_BYTES);
        let declared = body.size_hint().upper().unwrap_or(u64::MAX);
        charge.set(declared.min(most as u64) as usize)?;
        Ok(charge)
    }
}

struct ChargedBody {
    sender: Arc<Sender>,
    /// The body, until its first read.
    unread: Body,
    limited: Option<Limited<Body>>,
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self {
            sender,
            unread,
            limited,
        } = &mut *self;
        let charge = sender.charge.get_or_init(|| sender.charge(unread));
        let limit = charge.as_ref().map_err(Status::clone)?.max_message_bytes;
        let body = limited.get_or_insert_with(|| Limited::new(std::mem::take(unread), limit));
        Pin::new(body).poll_frame(task)
    }
}
