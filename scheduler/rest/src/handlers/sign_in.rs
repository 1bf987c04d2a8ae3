//! Authenticates clients: with a bearer token, or as a service principal through the OAuth 2
//! endpoints that clients discover automatically.
//!
//! The API token is used as the access token, so nothing needs to be stored. The endpoints imitate
//! ADFS, because clients do not ask Microsoft to verify an authority whose URL ends in `/adfs`.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value as Json, json};
use tonic::Code;
use trainyard_http::{Site, User};

use crate::body;
use crate::context::Context;
use crate::error::ApiError;
use crate::handlers::operations::json_response;
use crate::request::{Origin, Parameters};

/// Seconds after which clients request a new access token. The API token itself may expire earlier
/// or later.
const LIFE: u64 = 3600;

/// Authenticates a request by its bearer token.
pub(crate) async fn bearer(site: &Site, headers: &HeaderMap) -> Result<(User, String), ApiError> {
    let header = headers.get(AUTHORIZATION);
    let token = header.and_then(|value| trainyard_shared::text::token::bearer(value.as_bytes()));
    let token = token.ok_or_else(|| {
        let text = "the request has no bearer token; send an API token";
        site.refused("", "SignIn", &tonic::Status::unauthenticated(text));
        ApiError::unauthenticated(text)
    })?;
    let user = site.sign_in(token).await?;
    Ok((user, token.to_owned()))
}

/// The endpoint metadata from which clients configure a custom Azure cloud.
pub(crate) async fn endpoints(State(context): State<Arc<Context>>, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let origin = match Origin::of(&parts, &context.settings) {
        Ok(origin) => origin,
        Err(error) => return error.into_response(),
    };
    let version = Parameters::of(&parts.uri);
    let shown = metadata(origin.as_str(), version.get("api-version"));
    json_response(StatusCode::OK, &shown)
}

fn metadata(origin: &str, version: &str) -> Json {
    let authentication = json!({
        "loginEndpoint": format!("{origin}/adfs"),
        "audiences": [format!("{origin}/")],
    });
    if version == "2015-01-01" {
        return json!({
            "galleryEndpoint": origin,
            "graphEndpoint": origin,
            "portalEndpoint": origin,
            "authentication": authentication,
        });
    }
    let cloud = json!({
        "name": "trainyard",
        "resourceManager": format!("{origin}/"),
        "authentication": authentication,
        "suffixes": {"storage": "core.windows.net"},
    });
    if version == "2019-05-01" {
        return json!([cloud]);
    }
    cloud
}

/// Everything below `/adfs`.
pub(crate) async fn answer(State(context): State<Arc<Context>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().to_ascii_lowercase();
    let answer = async {
        let origin = Origin::of(&parts, &context.settings)?;
        if parts.method == Method::GET && path.ends_with("/.well-known/openid-configuration") {
            let origin = origin.as_str();
            let shown = json!({
                "issuer": format!("{origin}/adfs"),
                "authorization_endpoint": format!("{origin}/adfs/oauth2/authorize"),
                "token_endpoint": format!("{origin}/adfs/oauth2/token"),
            });
            return Ok(json_response(StatusCode::OK, &shown));
        }
        if parts.method == Method::POST && path.ends_with("/oauth2/token") {
            let form = Bytes::from(body::read(body).await?);
            let form = Parameters::parse(&String::from_utf8_lossy(&form));
            return token(&context.site, &form).await;
        }
        let text = "this URL does not exist";
        Err(ApiError::missing("ResourceNotFound", text))
    };
    answer.await.unwrap_or_else(ApiError::into_response)
}

/// Gives a service principal its access token: the name of a user, and an API token of that user as
/// the secret.
async fn token(site: &Site, form: &Parameters) -> Result<Response, ApiError> {
    let refused = |status: StatusCode, error: &str, text: &str| {
        let body = json!({"error": error, "error_description": text});
        Ok(json_response(status, &body))
    };
    if form.get("grant_type") != "client_credentials" {
        let text = "only service principals can sign in; use `az login --service-principal`";
        return refused(StatusCode::BAD_REQUEST, "unsupported_grant_type", text);
    }
    let secret = form.get("client_secret");
    let user = match site.sign_in(secret).await {
        Ok(user) => Some(user),
        Err(status) if status.code() == Code::Unauthenticated => None,
        Err(status) => return Err(status.into()),
    };
    if user.is_none_or(|user| user.name() != form.get("client_id")) {
        let text =
            "client_id must be the name of a user, and client_secret an API token of that user";
        return refused(StatusCode::UNAUTHORIZED, "invalid_client", text);
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.map_or(0, |now| now.as_secs());
    // Current libraries send `scope` instead.
    let resource = match form.get("resource") {
        "" => form.get("scope"),
        resource => resource,
    };
    let body = json!({
        "access_token": secret,
        "token_type": "Bearer",
        "expires_in": LIFE,
        "expires_on": now + LIFE,
        "resource": resource,
    });
    let mut response = json_response(StatusCode::OK, &body);
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_the_metadata_that_it_reads() {
        let old = metadata("https://f", "2015-01-01");
        assert_eq!(old["authentication"]["loginEndpoint"], "https://f/adfs");
        assert!(old["galleryEndpoint"].is_string());
        let list = metadata("https://f", "2019-05-01");
        let new = metadata("https://f", "2022-09-01");
        assert_eq!(list[0], new);
        assert_eq!(new["resourceManager"], "https://f/");
    }
}
