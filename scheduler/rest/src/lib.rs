//! The REST protocol of Azure Batch AI (API 2018-05-01) on the HTTP port of the schedulers, so that its own SDK, `az batchai` and the
//! programs of its users work unmodified.
//!
//! Every request becomes calls of the gRPC services as the signed-in user; those alone decide. The ids of running operations, the
//! tokens of pages and the links to files say all that is needed, so that any scheduler answers. The only state is the cache in `recent`.

mod accounts;
mod body;
mod create;
mod error;
mod files;
mod kinds;
mod links;
mod operations;
mod patience;
mod providers;
mod recent;
mod request;
mod resources;
mod route;
mod settings;
mod sign_in;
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

use error::ApiError;
use links::Sealer;
use recent::Recent;
use request::{Ask, Origin};
pub use settings::Settings;
pub use storage::{MAX_BYTES as MAX_STORAGE_BYTES, PATH as STORAGE_PATH};

/// What all requests share.
#[derive(Debug)]
struct Front {
    site: Site,
    settings: Settings,
    links: Sealer,
    recent: Recent,
}

/// The routes of the protocol. They begin with `/subscriptions`, `/providers`, `/tenants`, `/metadata`, `/adfs` and `/batchai`.
pub fn router(site: Site, settings: Settings) -> Router {
    let links = Sealer::new(&settings.keys);
    let front = Arc::new(Front {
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
        .route("/metadata/endpoints", get(sign_in::endpoints))
        .route("/adfs/{*rest}", any(sign_in::answer))
        .route("/batchai/files/{name}", get(files::download))
        .route("/batchai/storage/{*rest}", any(storage::answer))
        .with_state(front)
}

async fn answer(State(front): State<Arc<Front>>, request: Request) -> Response {
    // Support wants to find a request again by it.
    let id = request.headers().get("x-ms-client-request-id").cloned();
    let mut response = match handle(front, request).await {
        Ok(response) => response,
        Err(error) => error.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(
        "x-ms-request-id",
        id.unwrap_or(HeaderValue::from_static("none")),
    );
    response
}

async fn handle(front: Arc<Front>, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let origin = Origin::of(&parts, &front.settings)?;
    // Read to its end in any case: a client that is still sending sees a broken connection, and no answer.
    let body = body::read(body).await;
    let user = sign_in::bearer(&front.site, &parts.headers).await?;
    let ask = Ask::new(front, &parts, origin, body?, user)?;
    route::answer(&ask).await
}
