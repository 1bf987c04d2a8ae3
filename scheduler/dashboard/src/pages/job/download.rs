//! Sends a job's file, as a download or as an image, with little memory.
//!
//! A job chooses the names and contents of its files, so only raster images, recognised by their
//! first bytes, are ever sent inline.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Response};
use http::HeaderName;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use trainyard_proto::v1::StreamLogsRequest;
use trainyard_runtime::copy::{Flaw, Received};
use trainyard_runtime::daemon::spawn;

use super::address::{FileQuery, Pairs, value};
use super::lookup::{Ids, name};
use crate::auth::visitor::Visitor;
use crate::data::calls::is_broken;
use crate::failure::Failure;

/// How often a download resumes after the loss of a scheduler.
const RESUMED: u32 = 20;

/// The media type of a raster image that starts with these bytes. SVG is left out, because it can
/// contain scripts.
pub(super) fn image_type(start: &[u8]) -> Option<&'static str> {
    match start {
        [0x89, b'P', b'N', b'G', ..] => Some("image/png"),
        [0xff, 0xd8, 0xff, ..] => Some("image/jpeg"),
        [b'G', b'I', b'F', b'8', b'7' | b'9', b'a', ..] => Some("image/gif"),
        _ if start.starts_with(b"RIFF") && start.get(8..12) == Some(b"WEBP") => Some("image/webp"),
        _ => None,
    }
}

/// Sends a file unchanged. With `inline`, the browser may display it if it is an image.
pub(crate) async fn download(
    visitor: Visitor,
    Path(ids): Path<Ids>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let job = name(&ids)?;
    let wanted = FileQuery::read(&query);
    let mut client = visitor.calls().jobs();
    let mut request = StreamLogsRequest {
        verify: true,
        ..wanted.request(&job, 0, false)
    };
    // Read the first message now, while an error can still become an HTTP status.
    let mut pieces = client.stream_logs(request.clone()).await?.into_inner();
    let first = pieces.message().await?;
    let headers = headers(&query, first.as_ref().map_or(&[], |piece| &piece.data));
    let mut next = first.map(Ok);
    let (sender, receiver) = mpsc::channel::<Result<_, io::Error>>(1);
    spawn::spawn(async move {
        let mut received = Received::new(&request.file, 0);
        let mut resumed = 0;
        loop {
            let piece = match next.take() {
                Some(piece) => piece.map(Some),
                None => pieces.message().await,
            };
            let error = match piece {
                Ok(None) => match Flaw::of(received.check()) {
                    Some(flaw) => tonic::Status::data_loss(format!("{} {flaw}", request.file)),
                    None => return,
                },
                Ok(Some(piece)) => {
                    received.add(&piece);
                    request.attempt = piece.attempt;
                    request.offset = piece.offset + piece.data.len() as u64;
                    if sender.send(Ok(piece.data)).await.is_err() {
                        return;
                    }
                    continue;
                }
                Err(status) => status,
            };
            // The browser must see a broken download, and never a short or torn file.
            if !is_broken(&error) || resumed == RESUMED {
                let _ = sender
                    .send(Err(io::Error::other(error.message().to_owned())))
                    .await;
                return;
            }
            resumed += 1;
            tokio::time::sleep(Duration::from_millis(500)).await;
            match client.stream_logs(request.clone()).await {
                Ok(again) => pieces = again.into_inner(),
                // The old stream would now say that it has ended, as if the file were whole.
                Err(status) => next = Some(Err(status)),
            }
        }
    });
    Ok((headers, Body::from_stream(ReceiverStream::new(receiver))).into_response())
}

/// The headers for the file that the query names, which starts with these bytes.
pub(crate) fn headers(query: &Pairs, start: &[u8]) -> [(HeaderName, String); 2] {
    let image = image_type(start).filter(|_| !value(query, "inline").is_empty());
    let name = value(query, "file").rsplit('/').next().unwrap_or_default();
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let (media, how) = image.map_or(("application/octet-stream", "attachment"), |it| {
        (it, "inline")
    });
    [
        (CONTENT_TYPE, media.to_owned()),
        (
            CONTENT_DISPOSITION,
            format!("{how}; filename*=UTF-8''{name}"),
        ),
    ]
}
