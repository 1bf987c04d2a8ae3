//! Passes on a forwarded response in whole gRPC messages, so that it can end with a status if it
//! breaks.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Response};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use trainyard_runtime::rpc::request_body::HEAD_BYTES;

/// Ends the response with `status` if it breaks. A reset stream would reach the client as
/// `INTERNAL`, which is not retried.
pub(super) fn or_status(response: Response<Body>, status: Status) -> Response<Body> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.map(|body| {
        Body::new(Messages {
            body,
            received: BytesMut::new(),
            status: Some(status),
        })
    })
}

struct Messages {
    body: Body,
    received: BytesMut,
    /// For a body that ends without trailers.
    status: Option<Status>,
}

impl Messages {
    fn next_message(&mut self) -> Option<Bytes> {
        let &[_, length @ ..] = self.received.first_chunk::<HEAD_BYTES>()?;
        let length = HEAD_BYTES + u32::from_be_bytes(length) as usize;
        (self.received.len() >= length).then(|| self.received.split_to(length).freeze())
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
            if let Some(message) = self.next_message() {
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

    use super::*;

    fn framed(flag: u8, data: &[u8]) -> Vec<u8> {
        [&[flag][..], &(data.len() as u32).to_be_bytes(), data].concat()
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
