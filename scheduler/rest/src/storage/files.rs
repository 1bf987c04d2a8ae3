//! Operations on the files of a share or container.

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use ring::digest::{SHA256, digest};
use tonic::Code;
use trainyard_proto::v1::{
    FileInfo, StorageBlank, StorageBlock, StorageDelete, StorageJoin, StorageMake, StoragePatch,
    storage_start::Operation,
};

use super::client::Storage;
use super::request::{FileRequest, Service, unsupported};
use super::responses;
use crate::body;
use crate::download::{file_response, has_tag, may_continue};
use crate::error::ApiError;
use crate::handlers::job_files::Range;

/// The default and maximum page size.
const PAGE: usize = 5000;
/// The block ID of a blob that is uploaded in one request.
const ALL: &str = "all";
/// Limits a blob's blocks, so that their list fits in one message.
const MAX_BLOCKS: usize = 10_000;

fn no_such_place(path: &str) -> ApiError {
    let text = format!("the requested range is outside of {path}");
    ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", text)
}

fn requested_range(req: &FileRequest) -> Option<Range> {
    match req.header("x-ms-range") {
        "" => Range::parse(req.header(RANGE.as_str())),
        range => Range::parse(range),
    }
}

/// Only an empty share can be deleted, because its directory belongs to the site and may contain
/// other users' files.
pub(super) async fn delete_share(
    req: &FileRequest,
    storage: &Storage,
) -> Result<Response, ApiError> {
    if storage.list("", false).await?.is_empty() {
        return Ok(responses::made(StatusCode::ACCEPTED, None));
    }
    let (word, share) = (req.service.word(), &req.share);
    let text = format!(
        "the {word} {share} contains files, which may belong to other users; delete the files individually"
    );
    Err(ApiError::new(
        StatusCode::CONFLICT,
        "OperationNotAllowed",
        text,
    ))
}

/// A page of a directory, or of blobs whose names begin with a prefix.
pub(super) async fn list(req: &FileRequest, storage: &Storage) -> Result<Response, ApiError> {
    let prefix = req.query.get("prefix");
    let mut files = match req.service {
        Service::Files => {
            let mut files = storage.list(&req.path, false).await?;
            files.retain(|file| file.name.starts_with(prefix));
            files
        }
        Service::Blobs => blobs(storage, prefix, !req.query.get("delimiter").is_empty()).await?,
    };
    files.sort_by(|a, b| a.name.cmp(&b.name));
    let most = match req.query.get("maxresults") {
        "" => PAGE,
        text => text.parse().ok().filter(|most| *most > 0).ok_or_else(|| {
            ApiError::field("maxresults", "must be a whole number greater than 0")
        })?,
    };
    let marker = req.query.get("marker");
    let first = files.partition_point(|file| file.name.as_str() < marker);
    let end = files.len().min(first.saturating_add(most.min(PAGE)));
    let next = files.get(end).map_or("", |file| file.name.as_str());
    Ok(responses::list(req, &files[first..end], next))
}

/// Lists blobs, whose names contain slashes instead of directories. With `by_level`, deeper names
/// are collapsed to their next path component.
async fn blobs(storage: &Storage, prefix: &str, by_level: bool) -> Result<Vec<FileInfo>, ApiError> {
    let above = prefix.rsplit_once('/').map_or("", |(above, _)| above);
    let files = match storage.list(above, !by_level).await {
        Err(status) if status.code() == Code::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    let named = files.into_iter().map(|mut file| {
        if !above.is_empty() {
            file.name = format!("{above}/{}", file.name);
        }
        if file.is_directory {
            file.name.push('/');
        }
        file
    });
    Ok(named
        .filter(|file| file.name.starts_with(prefix) && (by_level || !file.is_directory))
        .collect())
}

pub(super) async fn make_directory(
    req: &FileRequest,
    storage: &Storage,
) -> Result<Response, ApiError> {
    if req.path.is_empty() {
        return Err(responses::exists(req));
    }
    let made = storage
        .change(&req.path, Operation::Make(StorageMake {}))
        .await;
    match made {
        Err(status) if status.code() == Code::AlreadyExists => Err(ApiError::new(
            StatusCode::CONFLICT,
            "ResourceAlreadyExists",
            status.message(),
        )),
        Err(status) => Err(status.into()),
        Ok(()) => Ok(responses::made(StatusCode::CREATED, None)),
    }
}

/// Whether there is such a directory.
pub(super) async fn directory(req: &FileRequest, storage: &Storage) -> Result<Response, ApiError> {
    let found = storage.entry(&req.path).await?;
    if !found.is_directory {
        let text = format!("{} is a file", req.path);
        return Err(ApiError::missing("ResourceNotFound", text));
    }
    Ok(responses::made(StatusCode::OK, Some(&found)))
}

pub(super) async fn delete(req: &FileRequest, storage: &Storage) -> Result<Response, ApiError> {
    let tags = req.header("if-match");
    if !tags.is_empty() && !has_tag(&storage.entry(&req.path).await?, tags) {
        let text = format!(
            "{} has changed, and was not deleted; read it again",
            req.path
        );
        return Err(ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            "ConditionNotMet",
            text,
        ));
    }
    let operation = Operation::Delete(StorageDelete { recursive: false });
    storage.change(&req.path, operation).await?;
    Ok(responses::made(StatusCode::ACCEPTED, None))
}

/// Returns a file, a range of it, or only its metadata.
pub(super) async fn read(req: &FileRequest, storage: &Storage) -> Result<Response, ApiError> {
    let file = storage.entry(&req.path).await?;
    if file.is_directory {
        let text = format!("{} is a directory", req.path);
        return Err(ApiError::missing("ResourceNotFound", text));
    }
    let is_head = req.method == Method::HEAD;
    let size = file.size_bytes;
    let may_continue = !is_head && may_continue(&req.headers, &file)?;
    let part = match requested_range(req).filter(|_| may_continue) {
        None => None,
        Some(range) => Some(range.of(size).ok_or_else(|| no_such_place(&req.path))?),
    };
    let (start, end) = part.unwrap_or((0, size));
    let body = if is_head {
        Body::empty()
    } else {
        storage.read(&req.path, file.clone(), start, end).await?
    };
    let mut response = file_response(body, part, size);
    let headers = response.headers_mut();
    responses::stamp(headers, Some(&file));
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, kind);
    let (name, kind) = match req.service {
        Service::Files => ("x-ms-type", "File"),
        Service::Blobs => ("x-ms-blob-type", "BlockBlob"),
    };
    headers.insert(name, HeaderValue::from_static(kind));
    Ok(response)
}

/// Creates a file, or writes a part of one.
pub(super) async fn write(
    req: &FileRequest,
    storage: &Storage,
    comp: &str,
    body: &mut Body,
) -> Result<Response, ApiError> {
    match (req.service, comp) {
        _ if !req.header("x-ms-copy-source").is_empty() => {
            let text = "copying between shares is not supported; upload the file instead";
            return Err(ApiError::bad("UnsupportedHeader", text));
        }
        (Service::Files, "") => {
            let size = req.number("x-ms-content-length")?;
            let blank = Operation::Blank(StorageBlank { size });
            storage.change(&req.path, blank).await?;
        }
        (Service::Files, "range") => patch(req, storage, body).await?,
        (Service::Blobs, "") => {
            let kind = req.header("x-ms-blob-type");
            if !kind.eq_ignore_ascii_case("BlockBlob") {
                let text = format!("x-ms-blob-type is {kind:?}; only BlockBlob is supported");
                return Err(ApiError::bad("InvalidBlobType", text));
            }
            block(req, storage, ALL, body).await?;
            join(req, storage, vec![ALL.to_owned()]).await?;
        }
        (Service::Blobs, "block") => {
            block(req, storage, &short(req.query.get("blockid")), body).await?;
        }
        (Service::Blobs, "blocklist") => {
            let list = std::mem::take(body);
            let list = body::read(list).await?;
            let ids = blocks(&String::from_utf8_lossy(&list));
            if ids.len() > MAX_BLOCKS {
                let text =
                    format!("the blob has more than {MAX_BLOCKS} blocks; send larger blocks");
                return Err(ApiError::bad("BlockListTooLong", text));
            }
            join(req, storage, ids).await?;
        }
        _ => return Err(unsupported(req)),
    }
    Ok(responses::made(StatusCode::CREATED, None))
}

async fn patch(req: &FileRequest, storage: &Storage, body: &mut Body) -> Result<(), ApiError> {
    if req.header("x-ms-write").eq_ignore_ascii_case("clear") {
        let text = "clearing a range of a file is not supported; write zeros instead";
        return Err(ApiError::bad("UnsupportedHeader", text));
    }
    let length = req.number(CONTENT_LENGTH.as_str())?;
    // The length says where it ends.
    let offset = match requested_range(req) {
        Some(Range::From(offset, end))
            if end.is_none_or(|end| end.checked_sub(offset) == length.checked_sub(1)) =>
        {
            offset
        }
        _ => {
            let text =
                "must be bytes=FIRST-LAST, and the range must have the same length as the body";
            return Err(ApiError::field("x-ms-range", text));
        }
    };
    let operation = Operation::Patch(StoragePatch { offset, length });
    storage.send(&req.path, operation, length, body).await
}

async fn block(
    req: &FileRequest,
    storage: &Storage,
    id: &str,
    body: &mut Body,
) -> Result<(), ApiError> {
    let length = req.number(CONTENT_LENGTH.as_str())?;
    let id = id.to_owned();
    let operation = Operation::Block(StorageBlock { id, length });
    storage.send(&req.path, operation, length, body).await
}

async fn join(req: &FileRequest, storage: &Storage, ids: Vec<String>) -> Result<(), ApiError> {
    let operation = Operation::Join(StorageJoin { ids });
    Ok(storage.change(&req.path, operation).await?)
}

/// The id of a block, short enough for a list of thousands.
fn short(id: &str) -> String {
    let digest = digest(&SHA256, id.trim().as_bytes());
    hex::encode(digest.as_ref().get(..8).unwrap_or_default())
}

/// The ids of a list of blocks: `<BlockList><Latest>ID</Latest>…</BlockList>`. Ids are in Base64,
/// which XML need not escape.
fn blocks(list: &str) -> Vec<String> {
    let elements = list.split('<').filter_map(|part| part.split_once('>'));
    elements
        .filter(|(name, _)| matches!(*name, "Latest" | "Uncommitted" | "Committed"))
        .map(|(_, id)| short(id))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_named_in_their_order() {
        let list = "<?xml version='1.0' encoding='utf-8'?>\n<BlockList><Latest>MDA=</Latest><Uncommitted>MDE=</Uncommitted></BlockList>";
        assert_eq!(blocks(list), [short("MDA="), short("MDE=")]);
        assert_ne!(short("MDA="), short("MDE="));
        assert!(blocks("<BlockList/>").is_empty() && blocks("").is_empty());
    }
}
