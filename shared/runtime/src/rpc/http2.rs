//! HTTP/2 settings for connections that carry the requests of many callers: between schedulers, and
//! to agents.
//!
//! One caller on such a connection must not be able to end or block the requests of others. HTTP/2
//! libraries defend against a bad peer by closing the whole connection, with limits that suit a
//! browser. Here each caller's requests are limited in number and in
//! [bytes](crate::rpc::budget) instead. Therefore:
//!
//! - All open requests may be cancelled at once, any number of times.
//! - The connection's flow-control window never runs out before the windows of its streams, so a
//!   caller that stops reading blocks only itself. The library also derives its limit on small
//!   unread frames from this window.
//! - Headers much larger than our servers send ([`status_size`](crate::rpc::status_size)) do not
//!   close the connection.

use std::time::Duration;

use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};

use super::budget::Budget;

/// Maximum number of concurrent streams on a connection.
pub const MAX_STREAMS: u32 = 32_768;
/// The largest window that HTTP/2 allows.
pub const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// How much of one response may be buffered unread.
const ANSWER_WINDOW_BYTES: u32 = 1 << 20;
/// Size limit for response headers, which carry the message and the details of an error.
pub const MAX_ANSWER_HEADERS: u32 = 256 << 10;
/// In bytes.
const MAX_REQUEST_HEADERS: u32 = 16 << 10;
/// Idle time before TCP keep-alive probes start.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Applies the client side of these settings.
#[must_use]
pub fn endpoint(endpoint: Endpoint) -> Endpoint {
    endpoint
        .initial_stream_window_size(ANSWER_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(MAX_ANSWER_HEADERS)
        // Late frames of a cancelled call count as stream errors once the library has forgotten the
        // call.
        .http2_max_concurrent_reset_streams(MAX_STREAMS as usize)
        .http2_max_local_error_reset_streams(None)
}

/// Applies the server side of these settings, for requests that are charged to `budget`.
#[must_use]
pub fn server<L>(server: Server<L>, budget: &Budget) -> Server<L> {
    server
        .max_concurrent_streams(Some(MAX_STREAMS))
        .initial_stream_window_size(Some(budget.window_bytes))
        .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
        .http2_max_header_list_size(Some(MAX_REQUEST_HEADERS))
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
        .http2_max_local_error_reset_streams(None)
}

/// Accepts connections for `serve_with_incoming`, which ignores the server's socket options.
/// Without TCP_NODELAY, the end of each response waits 40 ms for the peer's acknowledgement.
#[must_use]
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener)
        .with_nodelay(Some(true))
        .with_keepalive(Some(KEEP_ALIVE))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;
    use tokio_stream::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn an_accepted_connection_sends_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _other = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let accepted = incoming(listener).next().await.unwrap().unwrap();
        assert!(accepted.nodelay().unwrap());
    }
}
