//! The Azure Batch AI REST API (version 2018-05-01) on the schedulers' HTTP port, so that the Batch
//! AI SDK, `az batchai` and existing programs work unmodified.
//!
//! Every request is translated into gRPC requests as the signed-in user, and only the gRPC services
//! authorise and validate it. Operation IDs, page tokens and file links are self-contained, so any
//! scheduler can answer. The only state is the cache in `context::recent`.
//!
//! | Module | Contents |
//! |---|---|
//! | `route` | Maps a path and method to a handler |
//! | `request`, `body`, `error` | Parsed requests and error responses |
//! | `handlers` | Resources, operations, job files, sign-in, and other Azure providers |
//! | `storage` | The subset of Azure Files and Blob Storage that programs use for uploads |
//! | `translate`, `wire` | Conversion from and to Batch AI's JSON |
//! | `grpc` | Requests to the gRPC services, with retries |
//! | `settings`, `context` | Settings and state that all requests share |
//!
//! To store nothing:
//!
//! - A create's request ID derives from the request, so a repeated PUT creates one resource. An
//!   operation's ID contains the resource and its UUID.
//! - A file link contains the API token and file name, encrypted with a key derived from the
//!   secrets key.
//! - Meaningless fields are kept as annotations, because programs print them.
//! - Uploaded ranges are written in place, and blocks beside their file, so any scheduler can
//!   accept the next one.

mod body;
mod context;
mod download;
mod error;
pub mod grpc;
pub mod handlers;
mod request;
mod route;
mod settings;
mod storage;
mod translate;
mod wire;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get};
use trainyard_http::Site;

use context::Context;
use context::links::LinkCipher;
use context::recent::Recent;
use error::ApiError;
use request::{ApiRequest, Origin};
pub use settings::Settings;
pub use storage::{MAX_BYTES as MAX_STORAGE_BYTES, PATH as STORAGE_PATH};

/// The routes of the protocol. They begin with `/subscriptions`, `/providers`, `/tenants`,
/// `/metadata`, `/adfs` and `/batchai`.
pub fn router(site: Site, settings: Settings) -> Router {
    let links = LinkCipher::new(&settings.keys);
    let context = Arc::new(Context {
        site,
        settings,
        links,
        recent: Recent::default(),
    });
    Router::new()
        .route("/subscriptions", any(answer))
        .route("/subscriptions/{*rest}", any(answer))
        .route("/providers/{*rest}", any(answer))
        .route("/tenants", any(answer))
        .route("/metadata/endpoints", get(handlers::sign_in::endpoints))
        .route("/adfs/{*rest}", any(handlers::sign_in::answer))
        .route("/batchai/files/{name}", get(handlers::job_files::download))
        .route("/batchai/storage/{*rest}", any(storage::answer))
        .with_state(context)
}

async fn answer(State(context): State<Arc<Context>>, request: Request) -> Response {
    // Echo the client's request ID, so that a request can be traced.
    let id = request.headers().get("x-ms-client-request-id").cloned();
    let mut response = handle(context, request).await.into_response();
    let headers = response.headers_mut();
    headers.insert(
        "x-ms-request-id",
        id.unwrap_or(HeaderValue::from_static("none")),
    );
    response
}

async fn handle(context: Arc<Context>, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let origin = Origin::of(&parts, &context.settings)?;
    // First, because the port limits the body by its sender.
    let user = handlers::sign_in::bearer(&context.site, &parts.headers).await;
    // Always read the whole body, or a client that is still sending would see a broken connection
    // instead of the response.
    let body = body::read(body).await;
    let user = user?;
    let req = ApiRequest::new(context, &parts, origin, body?, user)?;
    route::answer(&req).await
}
