//! Passes on the body of a request or response in whole gRPC messages: to decompress a client's
//! messages before anything reads them, and to end a broken forward with a status.

use std::io::Read as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::request::{HEAD_BYTES, MAX_SUBMISSION_BYTES};

const ENCODING: &str = "grpc-encoding";

/// The request as if its client had not used gzip.
pub fn decompressed(mut request: Request<Body>) -> Request<Body> {
    if request
        .headers()
        .get(ENCODING)
        .is_none_or(|name| name != "gzip")
    {
        return request;
    }
    request.headers_mut().remove(ENCODING);
    request.map(|body| Messages::body(body, MAX_SUBMISSION_BYTES, None))
}

/// Ends the response with `status` if it breaks. A reset stream would reach the client as
/// `INTERNAL`, which is not retried.
pub(super) fn or_status(response: Response<Body>, status: Status) -> Response<Body> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.map(|body| Messages::body(body, usize::MAX, Some(status)))
}

struct Messages {
    body: Body,
    received: BytesMut,
    max_bytes: usize,
    /// For a body that ends without trailers.
    status: Option<Status>,
}

impl Messages {
    fn body(body: Body, max_bytes: usize, status: Option<Status>) -> Body {
        Body::new(Self {
            body,
            received: BytesMut::new(),
            max_bytes,
            status,
        })
    }

    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(&[is_compressed, length @ ..]) = self.received.first_chunk::<HEAD_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        self.check_size(length)?;
        if self.received.len() - HEAD_BYTES < length {
            return Ok(None);
        }
        let message = self.received.split_to(HEAD_BYTES + length).freeze();
        if is_compressed == 0 {
            return Ok(Some(message));
        }
        let mut plain = vec![0; HEAD_BYTES];
        let length = GzDecoder::new(&message[HEAD_BYTES..])
            .take(self.max_bytes.saturating_add(1) as u64)
            .read_to_end(&mut plain)
            .map_err(|error| {
                Status::invalid_argument(format!("the request is not valid gzip: {error}"))
            })?;
        self.check_size(length)?;
        plain[1..HEAD_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        Ok(Some(plain.into()))
    }

    fn check_size(&self, length: usize) -> Result<(), Status> {
        if length > self.max_bytes {
            return Err(super::request::too_large(self.max_bytes));
        }
        Ok(())
    }
}

impl http_body::Body for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(message) = self.next_message()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(task));
            if let Some(data) = frame.iter().flatten().find_map(Frame::data_ref) {
                self.received.extend_from_slice(data);
                continue;
            }
            self.body = Body::empty();
            return Poll::Ready(match (frame, self.status.take()) {
                (None | Some(Err(_)), Some(status)) => {
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    Some(Ok(Frame::trailers(trailers)))
                }
                (last, _) => last,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use tonic::Code;

    use super::*;

    fn framed(flag: u8, data: &[u8]) -> Vec<u8> {
        [&[flag][..], &(data.len() as u32).to_be_bytes(), data].concat()
    }

    async fn through_gzip(data: &[u8]) -> Result<Bytes, Status> {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(data, flate2::Compression::fast())
            .read_to_end(&mut packed)
            .unwrap();
        let body = Body::new(Full::from([framed(1, &packed), framed(0, b"b")].concat()));
        let request = Request::builder()
            .header(ENCODING, "gzip")
            .body(body)
            .unwrap();
        Ok(decompressed(request).collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn gzip_is_removed_within_the_size_limit() {
        assert_eq!(
            through_gzip(b"a").await.unwrap(),
            [framed(0, b"a"), framed(0, b"b")].concat()
        );
        let refused = through_gzip(&vec![0; MAX_SUBMISSION_BYTES + 1]).await;
        assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn a_broken_response_ends_after_its_last_whole_message() {
        let body = Full::from([&framed(0, b"a"), &framed(0, b"second")[..7]].concat());
        let response = or_status(Response::new(Body::new(body)), Status::unavailable(""));
        let all = response.collect().await.unwrap();
        assert_eq!(all.trailers().unwrap()["grpc-status"], "14");
        assert_eq!(all.to_bytes(), framed(0, b"a"));
    }
}
