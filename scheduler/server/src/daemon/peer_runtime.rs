//! A thread for the connections that carry the log, so that no load on the services delays a
//! heartbeat. On the daemon's own runtime, each message would wait behind every request that is
//! ready to run, and a flood of refused requests could cost the leader its term.
//!
//! Such a connection names its purpose in the TLS handshake, and moves here after that.

use std::io;
use std::os::fd::AsFd as _;

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use trainyard_runtime::tls::carries_log;

use crate::rpc::connections::Connection;

type Accepted = io::Result<TlsStream<Connection>>;

/// The thread. Dropping this ends its tasks.
#[derive(Debug)]
pub(super) struct PeerRuntime {
    pub(super) handle: Handle,
    runtime: Option<Runtime>,
}

impl PeerRuntime {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("peers")
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Splits connections into the ordinary ones and those that carry the log, which must be served
    /// on this thread. The second stream advances only while the first is read.
    pub(super) fn split<S: Stream<Item = Accepted>>(
        &self,
        incoming: S,
    ) -> (
        impl Stream<Item = Accepted> + use<S>,
        impl Stream<Item = Accepted> + use<S>,
    ) {
        // The limit on open connections bounds this queue.
        let (sender, of_peers) = mpsc::unbounded_channel();
        let handle = self.handle.clone();
        let ordinary = incoming.filter_map(move |accepted| match accepted {
            Ok(stream) if carries_log(&stream) => {
                // Fails only if the server is shutting down.
                let _ = sender.send(move_to(&handle, stream));
                None
            }
            other => Some(other),
        });
        (ordinary, UnboundedReceiverStream::new(of_peers))
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        // A task may not wait for a runtime to end.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A socket is woken by the runtime in which it was made, wherever its task runs.
fn move_to(runtime: &Handle, mut stream: TlsStream<Connection>) -> Accepted {
    let socket = stream.get_mut().0.stream.get_mut();
    let copy = socket.as_fd().try_clone_to_owned()?;
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(copy.into())?;
    Ok(stream)
}
