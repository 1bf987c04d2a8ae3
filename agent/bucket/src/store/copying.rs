//! Copies an object within its store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use opendal_core::Metadata;
use opendal_core::options::CopyOptions;
use opendal_core::raw::OpCopy;
use opendal_core::raw::oio::CopyDyn;

use super::azure::COPY_STATUS;
use super::errors::Error;
use super::link::{Failure, Link, PARALLEL_PARTS, Sent, user_value};

/// The most that Amazon copies with one request.
const WHOLE_BYTES_MAX: u64 = 5_000_000_000;
const PART_BYTES: usize = 1 << 30;

async fn copy(link: &Link, from: &str, to: &str, options: CopyOptions) -> Sent<Metadata> {
    let options = OpCopy::from_options(&link.service.capability_dyn(), options)?;
    let mut copier = link.service.copy_dyn(&link.context, from, to, options)?;
    let copy = copier.close_dyn().await;
    if copy.is_err() {
        let _ = copier.abort_dyn().await;
    }
    Ok(copy?)
}

async fn copy_whole(link: &Link, from: &str, to: &str) -> Sent<Metadata> {
    let options = CopyOptions {
        // OpenDAL sends one request for a source that it takes for small.
        source_content_length_hint: Some(1),
        ..CopyOptions::default()
    };
    copy(link, from, to, options).await
}

/// The headers that give a new object the content type and the metadata of another.
fn headers_of(source: &Metadata) -> HeaderMap {
    let kind = source
        .content_type()
        .map(|it| ("content-type".to_owned(), it));
    let own = source.user_metadata().into_iter().flatten();
    let own = own.map(|(name, value)| (format!("x-amz-meta-{name}"), value));
    let parse = |(name, value): (String, &str)| {
        Some((HeaderName::try_from(name).ok()?, value.try_into().ok()?))
    };
    kind.into_iter().chain(own).filter_map(parse).collect()
}

/// Some stores cannot copy parts, but copy an object of any size with one request. `size`: that
/// which the source was last seen to have.
pub(super) async fn on_s3(
    link: &Link,
    from: &str,
    to: &str,
    size: Option<u64>,
    refuses_parts: &AtomicBool,
) -> Sent<Metadata> {
    if size.is_some_and(|size| size <= WHOLE_BYTES_MAX) || refuses_parts.load(Ordering::Relaxed) {
        return copy_whole(link, from, to).await;
    }
    let source = link.metadata(from).await?;
    if source.content_length() <= WHOLE_BYTES_MAX {
        return copy_whole(link, from, to).await;
    }
    let options = CopyOptions {
        chunk: Some(PART_BYTES),
        concurrent: PARALLEL_PARTS,
        ..CopyOptions::default()
    };
    let in_parts = link.with(|transport| transport.object_headers = headers_of(&source));
    let is_refusal = |failure: &Failure| {
        let error = failure.rejection().map(|rejection| rejection.error());
        matches!(error, Some(Error::Refused(_) | Error::Denied(_)))
    };
    match copy(&in_parts, from, to, options).await {
        Err(failure) if is_refusal(&failure) => {
            let whole = copy_whole(link, from, to).await?;
            refuses_parts.store(true, Ordering::Relaxed);
            Ok(whole)
        }
        result => result,
    }
}

/// Azure may go on copying after its response, and the source must stay until it has finished.
pub(super) async fn on_azure(link: &Link, from: &str, to: &str) -> Sent<Metadata> {
    let started = copy_whole(link, from, to).await?;
    loop {
        let found = link.metadata(to).await?;
        match user_value(&found, COPY_STATUS) {
            Some("pending") => tokio::time::sleep(Duration::from_millis(500)).await,
            Some("success") => return Ok(found),
            // An upload has already replaced the copy.
            None => return Ok(started),
            Some(_) => {
                let message = "the store has not completed a copy".to_owned();
                return Err(Failure::Known(Error::Temporary(message)));
            }
        }
    }
}
