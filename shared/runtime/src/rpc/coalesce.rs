//! Write coalescing: a connection writes everything that is ready at once, instead of each part of
//! a message separately.
//!
//! HTTP/2 emits a request's headers before its body, and emits the responses to requests that
//! finish together one by one. If each part is written immediately, it costs a system call, a
//! packet and a wake-up of the peer, which is more than the rest of a small request. A flush
//! therefore first lets ready tasks run, and then writes what has accumulated.
//!
//! No bytes may remain buffered after a flush, and at most [`ROOM_BYTES`] before it.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tower::{Service, ServiceExt as _};

use super::addresses;

/// Buffer size. Larger writes bypass the buffer, so that long streams are not copied.
const ROOM_BYTES: usize = 32 * 1024;

/// A stream that combines small writes.
#[derive(Debug)]
pub struct Coalesced<T> {
    stream: T,
    buffer: Vec<u8>,
    /// Bytes of `buffer` that are written.
    written: usize,
    /// Whether the current flush has already yielded to other tasks.
    yielded: bool,
}

impl<T> Coalesced<T> {
    /// Coalesces what is written to `stream`.
    pub fn new(stream: T) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
            written: 0,
            yielded: false,
        }
    }

    /// The stream below. Writing to it overtakes what is buffered.
    pub fn get_mut(&mut self) -> &mut T {
        &mut self.stream
    }
}

impl<T: AsyncWrite + Unpin> Coalesced<T> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let left = &self.buffer[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(cx, left))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        self.buffer.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Coalesced<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Coalesced<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum::<usize>();
        if self.buffer.len() + length > ROOM_BYTES {
            ready!(self.poll_drain(cx))?;
            if length > ROOM_BYTES / 2 {
                return Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
            }
        }
        for slice in slices {
            self.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.buffer.is_empty() {
            if !std::mem::replace(&mut self.yielded, true) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            ready!(self.poll_drain(cx))?;
        }
        self.yielded = false;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A coalescing connector for `Endpoint::connect_with_connector`. `timeout` covers only TCP.
pub fn connector(
    timeout: Duration,
) -> impl Service<
    Uri,
    Response = TokioIo<Coalesced<TcpStream>>,
    Error: std::error::Error + Send + Sync + 'static,
    Future: Send,
> + Clone
+ Send
+ 'static {
    let resolver = tower::service_fn(|name: Name| {
        Box::pin(async move {
            let found = addresses::system().resolve(name.as_str()).await?;
            io::Result::Ok(found.into_iter().map(|ip| SocketAddr::new(ip, 0)))
        })
    });
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(timeout));
    connector.map_response(|stream| TokioIo::new(Coalesced::new(stream.into_inner())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Counts writes.
    #[derive(Default)]
    struct Counted(Vec<Vec<u8>>);

    impl AsyncWrite for Counted {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }
        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn writes_during_a_pending_flush_are_coalesced() {
        let mut stream = Coalesced::new(Counted::default());
        stream.write_all(b"head ").await.unwrap();
        let first = poll_fn(|cx| Poll::Ready(Pin::new(&mut stream).poll_flush(cx))).await;
        assert!(first.is_pending() && stream.stream.0.is_empty());
        stream.write_all(b"body").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.stream.0, [b"head body"]);
        stream.write_all(b"last").await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(stream.stream.0.len(), 2);
    }

    #[tokio::test]
    async fn long_streams_arrive_whole_and_in_order() {
        let (near, mut far) = tokio::io::duplex(1000);
        let sent: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
        let copy = sent.clone();
        let writer = tokio::spawn(async move {
            let mut stream = Coalesced::new(near);
            let mut rest = copy.as_slice();
            for length in [1, 100, 5_000, 20_000, 40_000, 3].into_iter().cycle() {
                let (part, more) = rest.split_at(length.min(rest.len()));
                stream.write_all(part).await.unwrap();
                rest = more;
                if rest.is_empty() {
                    break;
                }
            }
            stream.shutdown().await.unwrap();
        });
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        writer.await.unwrap();
        assert!(received == sent);
    }
}
