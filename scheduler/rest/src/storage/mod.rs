//! Files for shares and containers, as programs of Batch AI send them before their jobs run: the few operations of Azure Files and Blob Storage
//! that they use, on the storage that the names stand for.
//!
//! `/batchai/storage/file/ACCOUNT/…` answers for `https://ACCOUNT.file.core.windows.net/…`, and `blob` likewise. Everything becomes calls of
//! the storage service in the name of the user, as `trainyard file` makes them.

mod answers;
mod calls;
mod files;
mod place;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use percent_encoding::percent_decode_str;
use trainyard_http::User;

use crate::error::ApiError;
use crate::request::Pairs;
use crate::{Front, body, sign_in};
use calls::Storage;

/// What all addresses begin with.
pub const PATH: &str = "/batchai/storage/";
/// Most bytes of a request: a whole blob, as clients send it in one piece.
pub const MAX_BYTES: usize = 256 << 20;

/// Which of the two services is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Files,
    Blobs,
}

impl Service {
    /// The word for what holds all files, as it stands in `restype`.
    fn word(self) -> &'static str {
        match self {
            Self::Files => "share",
            Self::Blobs => "container",
        }
    }

    /// The same at the beginning of codes.
    fn code(self) -> &'static str {
        match self {
            Self::Files => "Share",
            Self::Blobs => "Container",
        }
    }
}

/// A request, less its body.
struct Ask {
    service: Service,
    account: String,
    /// The share or container.
    share: String,
    /// Below it; empty: the share itself.
    path: String,
    method: Method,
    headers: HeaderMap,
    query: Pairs,
}

impl Ask {
    fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default()
    }

    /// A header with a whole number.
    fn number(&self, name: &str) -> Result<u64, ApiError> {
        let wrong = || ApiError::field(name, "must be a whole number");
        self.header(name).parse().map_err(|_| wrong())
    }

    /// Whether it asks for a share or container, and not for what is in it: no node need be asked then.
    fn is_about_the_name(&self) -> bool {
        let is_share = matches!(self.query.get("restype"), "share" | "container");
        self.path.is_empty()
            && is_share
            && self.query.get("comp") != "list"
            && self.method != Method::DELETE
    }
}

pub(crate) async fn answer(State(front): State<Arc<Front>>, request: Request) -> Response {
    let is_head = request.method() == Method::HEAD;
    let (parts, mut body) = request.into_parts();
    let answer = async {
        let uri = &parts.uri;
        let (service, account, share, path) = names(uri.path())?;
        let ask = Ask {
            service,
            account,
            share,
            path,
            method: parts.method.clone(),
            headers: parts.headers.clone(),
            query: Pairs::of(uri),
        };
        let user = user(&front, &ask).await?;
        let storage = place::find(&front, user, &ask).await?;
        handle(&ask, &storage, &mut body).await
    };
    let answer = answer.await;
    if answer.is_err() {
        // A client that still sends sees a broken connection, and no reason.
        let _ = body::read(body).await;
    }
    let answer = answer.unwrap_or_else(|error| answers::refusal(&error, is_head));
    answers::complete(answer, &parts.headers)
}

/// What the parts of a path name.
fn names(path: &str) -> Result<(Service, String, String, String), ApiError> {
    let rest = path.strip_prefix(PATH).unwrap_or_default();
    let decoded = percent_decode_str(rest).decode_utf8();
    let decoded =
        decoded.map_err(|_| ApiError::bad("InvalidUri", "the address is not in UTF-8"))?;
    let mut parts = decoded.splitn(4, '/');
    let mut next = || parts.next().unwrap_or_default().to_owned();
    let service = match next().as_str() {
        "file" => Service::Files,
        "blob" => Service::Blobs,
        _ => {
            let text = "the address must go on with file/ACCOUNT/ or blob/ACCOUNT/";
            return Err(ApiError::bad("InvalidUri", text));
        }
    };
    let (account, share, path) = (next(), next(), next());
    if account.is_empty() || share.is_empty() {
        let text = "the address must name an account and a share or container";
        return Err(ApiError::bad("InvalidUri", text));
    }
    Ok((service, account, share, path.trim_matches('/').to_owned()))
}

/// Who asks: by a bearer token, or by an API token in the place of a shared access signature. The keys of accounts tell nothing.
async fn user(front: &Front, ask: &Ask) -> Result<User, ApiError> {
    let signature = ask.query.get("sig");
    let header = ask.header(AUTHORIZATION.as_str());
    if !signature.is_empty() && header.is_empty() {
        return Ok(front.site.sign_in(signature).await?);
    }
    if header.starts_with("SharedKey") {
        let text = "keys of storage accounts sign nobody in here: set BATCHAI_TOKEN for deploy/shim, or use an API token as the sig of a \
                    shared access signature";
        front
            .site
            .refused("", "SignIn", &tonic::Status::unauthenticated(text));
        return Err(ApiError::unauthenticated(text));
    }
    Ok(sign_in::bearer(&front.site, &ask.headers).await?.0)
}

async fn handle(ask: &Ask, storage: &Storage, body: &mut Body) -> Result<Response, ApiError> {
    let (kind, comp) = (ask.query.get("restype"), ask.query.get("comp"));
    let is_share = ask.path.is_empty();
    match (ask.method.clone(), kind, comp) {
        (Method::PUT, "share" | "container", "") if is_share => Err(answers::exists(ask)),
        (Method::DELETE, "share" | "container", "") if is_share => {
            files::delete_share(ask, storage).await
        }
        (Method::GET, _, "list") => files::list(ask, storage).await,
        (Method::GET | Method::HEAD, "share" | "container", _) if is_share => {
            Ok(answers::made(StatusCode::OK, None))
        }
        (Method::PUT, "directory", "") => files::make_directory(ask, storage).await,
        (Method::DELETE, "directory", "") => files::delete(ask, storage).await,
        (Method::GET | Method::HEAD, "directory", _) => files::directory(ask, storage).await,
        // Times, owners and types of content have no meaning for jobs.
        (Method::PUT, _, "metadata" | "properties") => Ok(answers::made(StatusCode::OK, None)),
        (Method::GET | Method::HEAD, "", "" | "metadata") if !is_share => {
            files::read(ask, storage).await
        }
        (Method::DELETE, "", "") if !is_share => files::delete(ask, storage).await,
        (Method::PUT, "", comp) if !is_share => files::write(ask, storage, comp, body).await,
        _ => Err(not_answered(ask)),
    }
}

fn not_answered(ask: &Ask) -> ApiError {
    let (kind, comp) = (ask.query.get("restype"), ask.query.get("comp"));
    let text = format!(
        "{} with restype={kind:?} and comp={comp:?} is not answered here: only what copies, lists and deletes files is",
        ask.method
    );
    ApiError::bad("UnsupportedQueryParameter", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_name_account_share_and_file() {
        let names = |path: &str| names(&format!("{PATH}{path}"));
        let of = |texts: [&str; 3]| texts.map(str::to_owned);
        let (service, account, share, path) = names("file/me/data/a%20b/c.py").unwrap();
        assert_eq!(
            (service, [account, share, path]),
            (Service::Files, of(["me", "data", "a b/c.py"]))
        );
        let (service, _, share, path) = names("blob/me/data/").unwrap();
        assert_eq!(
            (service, share.as_str(), path.as_str()),
            (Service::Blobs, "data", "")
        );
        for wrong in ["queue/me/data", "file/me", "file//data", ""] {
            assert!(names(wrong).is_err(), "{wrong}");
        }
    }
}
