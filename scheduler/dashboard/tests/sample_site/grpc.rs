//! As much of a gRPC server as a stand-in for the schedulers needs: a function from path and
//! request to messages.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// A call's response messages, which may end with an error.
pub type Answer = Result<mpsc::Receiver<Result<Vec<u8>, Status>>, Status>;

/// Answers calls.
pub trait Schedulers: Send + Sync + 'static {
    /// `path` is `JobService/GetJob`.
    fn call(&self, user: &str, path: &str, request: &[u8]) -> Answer;
}

/// One message.
pub fn one<M: Message>(message: &M) -> Answer {
    many(vec![message.encode_to_vec()], false)
}

/// Several messages; a stream that stays open has no end.
pub fn many(messages: Vec<Vec<u8>>, stays_open: bool) -> Answer {
    let (sender, receiver) = mpsc::channel(messages.len().max(1));
    for message in messages {
        sender.try_send(Ok(message)).unwrap();
    }
    if stays_open {
        tokio::spawn(async move { sender.closed().await });
    }
    Ok(receiver)
}

/// Serves until the runtime ends.
pub async fn serve(schedulers: impl Schedulers) -> Channel {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let schedulers = Arc::new(schedulers);
    let app = Router::new().fallback(move |request: Request<Body>| {
        let schedulers = Arc::clone(&schedulers);
        async move { answer(schedulers.as_ref(), request).await }
    });
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    Channel::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy()
}

async fn answer(schedulers: &impl Schedulers, request: Request<Body>) -> Response<Body> {
    let path = request.uri().path().replace("/trainyard.v1.", "");
    let user = request.headers().get(trainyard_http::USER);
    let user = user.map_or("", |user| user.to_str().unwrap()).to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let mut answers = match schedulers.call(&user, &path, &body[5..]) {
        Ok(answers) => answers,
        Err(status) => return status.into_http(),
    };
    let (frames, receiver) = mpsc::channel::<Result<http_body::Frame<Bytes>, !>>(1);
    tokio::spawn(async move {
        let mut end = Status::ok("");
        while let Some(answer) = answers.recv().await {
            let message = match answer {
                Ok(message) => message,
                Err(status) => {
                    end = status;
                    break;
                }
            };
            let mut frame = vec![0];
            frame.extend_from_slice(&u32::try_from(message.len()).unwrap().to_be_bytes());
            frame.extend_from_slice(&message);
            if frames
                .send(Ok(http_body::Frame::data(frame.into())))
                .await
                .is_err()
            {
                return;
            }
        }
        let mut trailers = HeaderMap::new();
        end.add_header(&mut trailers).unwrap();
        let _ = frames.send(Ok(http_body::Frame::trailers(trailers))).await;
    });
    let mut response = Response::new(Body::new(StreamBody::new(ReceiverStream::new(receiver))));
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", kind);
    response
}
