//! A stream whose reads and writes fail once its [`Latch`] is closed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::latch::Latch;

/// A stream that another task can close.
#[derive(Debug)]
pub struct Latched<T, G> {
    /// Using this directly bypasses the latch.
    pub stream: T,
    /// What the daemon keeps about the stream.
    pub guard: G,
}

/// Decides whether a [`Latched`] stream stays open.
pub trait Guard {
    /// Checked before each read, write and flush.
    fn latch(&self) -> &Latch;

    /// An error fails the read, and `Pending` delays it.
    fn before_read(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Called after each write or flush, with whether it has to wait for the peer.
    fn after_write(&mut self, _: &Context<'_>, _is_blocked: bool) {}
}

/// Tells a server's requests about their [`Latched`] connection.
pub trait Describe<T> {
    /// Becomes an extension of each request.
    type Info: Clone + Send + Sync + 'static;

    /// Called once, after the TLS handshake.
    fn describe(&self, stream: &T) -> Self::Info;
}

impl<T, G: Describe<T>> Connected for Latched<T, G> {
    type ConnectInfo = G::Info;

    fn connect_info(&self) -> G::Info {
        self.guard.describe(&self.stream)
    }
}

impl<T: AsyncRead + Unpin, G: Guard + Unpin> AsyncRead for Latched<T, G> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.guard.latch().check(cx)?;
        ready!(self.guard.before_read(cx))?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin, G: Guard + Unpin> AsyncWrite for Latched<T, G> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.guard.latch().check(cx)?;
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.guard.after_write(cx, result.is_pending());
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.guard.latch().check(cx)?;
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.guard.after_write(cx, result.is_pending());
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.guard.latch().check(cx)?;
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.guard.after_write(cx, result.is_pending());
        result
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
