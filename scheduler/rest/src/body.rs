//! Reads a request body, with a size limit.
//!
//! A client that is rejected while it is still sending sees a broken connection instead of the
//! error, and sends everything again. An oversized body is therefore read to its end, or until a
//! timeout, and discarded.

use std::error::Error;
use std::time::Duration;

use axum::body::Body;
use http_body_util::{BodyExt as _, LengthLimitError};
use trainyard_shared::file::MAX_FILE_BYTES;

use crate::error::ApiError;

/// Maximum number of frames to drain from an oversized body.
const MAX_PIECES: usize = 100_000;
/// Timeout for reading a body.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn read(body: Body) -> Result<Vec<u8>, ApiError> {
    tokio::time::timeout(TIMEOUT, collect(body))
        .await
        .unwrap_or_else(|_| {
            Err(ApiError::bad(
                "RequestTimeout",
                "the request body was not received completely",
            ))
        })
}

async fn collect(mut body: Body) -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    let (mut is_too_large, mut pieces) = (false, 0);
    while let Some(frame) = body.frame().await {
        pieces += 1;
        match frame {
            Ok(frame) => {
                let data = frame.into_data().unwrap_or_default();
                is_too_large |= bytes.len() + data.len() > MAX_FILE_BYTES;
                if !is_too_large {
                    bytes.extend_from_slice(&data);
                }
            }
            // The port has a limit of its own.
            Err(error) if is_limit(&error) => is_too_large = true,
            Err(_) => {
                let text = "the request body was not received completely";
                return Err(ApiError::bad("InvalidRequestContent", text));
            }
        }
        if pieces >= MAX_PIECES {
            break;
        }
    }
    if is_too_large {
        return Err(ApiError::too_large());
    }
    Ok(bytes)
}

fn is_limit(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes.any(|cause| cause.is::<LengthLimitError>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use http_body_util::Limited;

    #[tokio::test]
    async fn an_oversized_body_is_drained_and_refused() {
        let large = || Body::from(vec![b' '; MAX_FILE_BYTES + 1]);
        let error = read(large()).await.unwrap_err();
        assert_eq!(error.status(), StatusCode::PAYLOAD_TOO_LARGE);
        let limited = Body::new(Limited::new(large(), 10));
        let error = read(limited).await.unwrap_err();
        assert_eq!(error.status(), StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(read(Body::from("{}")).await.unwrap(), b"{}");
        assert!(read(Body::empty()).await.unwrap().is_empty());
    }
}
