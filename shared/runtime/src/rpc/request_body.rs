//! Reads the body of a gRPC request in whole, decompressed messages, within the
//! [budget](super::budget).
//!
//! A message is charged by the size that it declares, before it is received or decompressed, so a
//! refusal costs no work. A stream stays charged for its largest message, because the decoder keeps
//! that buffer. It is read a little ahead of its service, so that it is charged for what has
//! arrived. Only a client that sends more than that is charged for the flow-control window, which
//! it can then fill.

use std::future::poll_fn;
use std::io::Read as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::Request;
use http_body::{Body as HttpBody, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::budget::Charge;
use super::overload;
use crate::daemon::spawn;

/// Before each message: whether it is compressed, and its length.
pub const HEAD_BYTES: usize = 5;
const ENCODING: &str = "grpc-encoding";
/// How long a client may send nothing of a unary request.
const SILENCE: Duration = Duration::from_secs(10);
/// How far a stream is read ahead of its service. The unconfirmed input of a step fits.
const READ_AHEAD_BYTES: usize = 512 << 10;
/// What a message takes in the queue besides its bytes.
const QUEUE_ENTRY_BYTES: usize = 256;

/// A message with its room in the queue, or the end of the stream.
type Queued = Result<Option<(Bytes, OwnedSemaphorePermit)>, Status>;

/// The messages of one request, each with its head.
#[derive(Debug)]
pub struct RequestBody {
    body: Body,
    is_gzip: bool,
    charge: Charge,
    /// The rest of the last frame.
    unread: Bytes,
    /// The part of the next message that has arrived.
    message: Vec<u8>,
    largest: usize,
    /// The bytes of the messages that wait for the service.
    queued: usize,
    /// Whether a frame has arrived since this was last reset.
    has_progressed: bool,
}

impl RequestBody {
    /// Takes the body out of the request.
    pub fn take(request: &mut Request<Body>, charge: Charge) -> Self {
        let headers = request.headers_mut();
        let is_gzip = headers.get(ENCODING).is_some_and(|name| name == "gzip");
        if is_gzip {
            headers.remove(ENCODING);
        }
        Self {
            body: std::mem::take(request.body_mut()),
            is_gzip,
            charge,
            unread: Bytes::new(),
            message: Vec::new(),
            largest: 0,
            queued: 0,
            has_progressed: false,
        }
    }

    /// Reads a unary request to its end. Returns its message, and the charge for it.
    ///
    /// # Errors
    /// The request is too large, invalid or unfinished, or the budget is used up.
    pub async fn unary(mut self) -> Result<(Bytes, Charge), Status> {
        let mut first = None;
        let mut timer: Option<Pin<Box<Sleep>>> = None;
        poll_fn(|task| {
            while let Poll::Ready(message) = self.poll_message(task)? {
                let Some(message) = message else {
                    return Poll::Ready(Ok(()));
                };
                if first.replace(message).is_some() {
                    let text = "this method takes one message; send each in a request of its own";
                    return Poll::Ready(Err(Status::invalid_argument(text)));
                }
            }
            if std::mem::take(&mut self.has_progressed) {
                timer = None;
            }
            let timer = timer.get_or_insert_with(|| Box::pin(sleep(SILENCE)));
            ready!(timer.as_mut().poll(task));
            let text =
                "the rest of the request did not arrive; check the network and send it again";
            Poll::Ready(Err(overload::refusal(text, Duration::ZERO)))
        })
        .await?;
        Ok((first.unwrap_or_default(), self.charge))
    }
    /// The body of a stream for its service. It keeps the charge until it is dropped.
    #[must_use]
    pub fn stream(mut self) -> Body {
        let (sender, messages) = mpsc::unbounded_channel();
        spawn::spawn(async move {
            let end = tokio::select! {
                end = self.read_ahead(&sender) => end,
                () = sender.closed() => return,
            };
            // The library now discards whatever else arrives.
            drop(std::mem::take(&mut self.body));
            let _ = sender.send(end.map(|()| None));
            sender.closed().await;
        });
        Body::new(Messages(messages))
    }

    async fn read_ahead(&mut self, to: &mpsc::UnboundedSender<Queued>) -> Result<(), Status> {
        let room = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
        loop {
            let has_queue = self.queued > 0;
            let message = tokio::select! {
                biased;
                message = poll_fn(|task| self.poll_message(task)) => message?,
                _ = room.acquire_many(READ_AHEAD_BYTES as u32), if has_queue => {
                    self.queued = 0;
                    continue;
                }
            };
            let Some(message) = message else {
                return Ok(());
            };
            let bytes = (message.len() + QUEUE_ENTRY_BYTES).min(READ_AHEAD_BYTES);
            let must_wait = room.available_permits() < bytes;
            let _window = must_wait.then(|| self.charge.window()).transpose()?;
            let Ok(permit) = Arc::clone(&room).acquire_many_owned(bytes as u32).await else {
                return Ok(());
            };
            self.queued = message
                .len()
                .max(READ_AHEAD_BYTES - room.available_permits());
            self.charge.set(self.largest + self.queued)?;
            self.charge.is_started = true;
            let _ = to.send(Ok(Some((message, permit))));
        }
    }

    fn poll_message(&mut self, task: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.charge.set(self.largest + self.queued)?;
        loop {
            self.fill(HEAD_BYTES);
            if let Some(&[flag, length @ ..]) = self.message.first_chunk::<HEAD_BYTES>() {
                let length = u32::from_be_bytes(length) as usize;
                self.admit(length)?;
                if self.fill(HEAD_BYTES + length) {
                    let mut message = std::mem::take(&mut self.message);
                    if flag == 1 && self.is_gzip {
                        message = self.decompress(&message[HEAD_BYTES..])?;
                    }
                    return Poll::Ready(Ok(Some(message.into())));
                }
            }
            match ready!(Pin::new(&mut self.body).poll_frame(task)).transpose()? {
                Some(frame) => self.unread = frame.into_data().unwrap_or_default(),
                None if self.message.is_empty() => return Poll::Ready(Ok(None)),
                None => {
                    let text = "the request ends in the middle of a message";
                    return Poll::Ready(Err(Status::internal(text)));
                }
            }
            self.has_progressed = true;
        }
    }

    /// Extends the message towards `length` bytes. Returns whether it has them.
    fn fill(&mut self, length: usize) -> bool {
        let missing = length.saturating_sub(self.message.len());
        let piece = self.unread.split_to(missing.min(self.unread.len()));
        self.message.reserve_exact(missing);
        self.message.extend_from_slice(&piece);
        piece.len() == missing
    }

    fn admit(&mut self, length: usize) -> Result<(), Status> {
        let limit = self.charge.max_message_bytes;
        if length > limit {
            return Err(Status::resource_exhausted(format!(
                "the request is larger than {limit} bytes; send less at a time"
            )));
        }
        if length > self.largest {
            self.charge.set(length + self.queued)?;
            self.largest = length;
        }
        Ok(())
    }

    fn decompress(&mut self, packed: &[u8]) -> Result<Vec<u8>, Status> {
        // gzip ends with the size of its content.
        let length = packed
            .last_chunk()
            .map_or(0, |end| u32::from_le_bytes(*end));
        self.admit(length as usize)?;
        let mut plain = vec![0; HEAD_BYTES + length as usize];
        plain[1..HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
        let mut decoder = GzDecoder::new(packed);
        let read = decoder.read_exact(&mut plain[HEAD_BYTES..]);
        match read.and_then(|()| decoder.read(&mut [0])) {
            Ok(0) => Ok(plain),
            _ => Err(Status::invalid_argument("the request is not valid gzip")),
        }
    }
}

/// The messages of a stream that have been read ahead.
struct Messages(mpsc::UnboundedReceiver<Queued>);

impl HttpBody for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let message = ready!(self.0.poll_recv(task)).transpose()?.flatten();
        if message.is_none() {
            self.0.close();
        }
        Poll::Ready(message.map(|(message, _)| Ok(Frame::data(message))))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio_stream::StreamExt as _;
    use tonic::Code;

    use super::*;
    use crate::rpc::budget::Budget;

    const LIMIT: usize = 1 << 20;

    fn framed(flag: u8, data: &[u8]) -> Vec<u8> {
        [&[flag][..], &(data.len() as u32).to_be_bytes(), data].concat()
    }

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(data, flate2::Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        framed(1, &packed)
    }

    fn request(budget: &Budget, bytes: &[u8], is_finished: bool) -> RequestBody {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames = tokio_stream::iter(Vec::from_iter(bytes.chunks(7).map(frame)));
        let frames = frames.chain(tokio_stream::pending().take(usize::from(!is_finished)));
        let request = Request::builder().header(ENCODING, "gzip");
        let mut request = request.body(Body::new(StreamBody::new(frames))).unwrap();
        RequestBody::take(&mut request, budget.for_client("a".into(), LIMIT))
    }

    #[tokio::test]
    async fn a_stream_gives_its_messages_without_gzip() {
        let sent = [gzip(b"a"), framed(0, b""), gzip(b""), framed(0, b"b")].concat();
        let all = request(&Budget::new(8), &sent, true).stream();
        let all = all.collect().await;
        let expected = ["a", "", "", "b"].map(|text| framed(0, text.as_bytes()));
        assert_eq!(all.unwrap().to_bytes(), expected.concat());
    }

    #[tokio::test]
    async fn a_message_is_charged_at_its_decompressed_size() {
        let (budget, sent) = (Budget::new(3), gzip(&vec![0; LIMIT]));
        let held = request(&budget, &sent, true).unary().await.unwrap();
        let refused = request(&budget, &sent, true).unary().await.unwrap_err();
        assert!(overload::delay(&refused).is_some(), "{refused}");
        drop(held);
        request(&budget, &sent, true).unary().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn bad_unary_requests_are_refused() {
        let mut understated = gzip(&vec![0; LIMIT + 1]);
        let end = understated.len() - 4;
        understated[end..].copy_from_slice(&1_u32.to_le_bytes());
        for (sent, is_finished, code) in [
            (gzip(&vec![0; LIMIT + 1]), true, Code::ResourceExhausted),
            (understated, true, Code::InvalidArgument),
            (framed(0, b"a").repeat(2), true, Code::InvalidArgument),
            (framed(0, b"ab")[..6].to_vec(), true, Code::Internal),
            (framed(0, b"a"), false, Code::ResourceExhausted),
        ] {
            let refused = request(&Budget::new(8), &sent, is_finished).unary().await;
            assert_eq!(refused.unwrap_err().code(), code);
        }
    }
    #[tokio::test(start_paused = true)]
    async fn only_a_stream_that_outruns_its_service_is_charged_for_its_window() {
        let mut budget = Budget::new(24);
        budget.window_bytes = 8 << 20;
        let stream = |messages| {
            let sent = framed(0, &[0; 60_000]).repeat(messages);
            request(&budget, &sent, true).stream()
        };
        let settle = || sleep(Duration::from_secs(1));
        let slow: Vec<Body> = (0..20).map(|_| stream(1)).collect();
        settle().await;
        let full = stream(10);
        settle().await;
        let refused = stream(10);
        settle().await;
        let other = request(&budget, &framed(0, b"a"), true);
        other.unary().await.unwrap();
        let error = refused.collect().await.unwrap_err();
        assert!(overload::delay(&error).is_none(), "{error}");
        assert!(overload::delay(&crate::rpc::budget::as_overload(error)).is_some());
        assert_eq!(full.collect().await.unwrap().to_bytes().len(), 600_050);
        settle().await;
        let next = stream(10);
        settle().await;
        for body in slow.into_iter().chain([next]) {
            body.collect().await.unwrap();
        }
    }
}
