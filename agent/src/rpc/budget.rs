//! Charges each request to the agent's budget of buffered bytes. A service checks its caller only
//! after it has read the message, and any certificate of the site can connect.

use http::Request;
use tonic::body::Body;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use trainyard_runtime::rpc::budget::Budget;
use trainyard_runtime::rpc::request_body::RequestBody;
use trainyard_runtime::tls::{Role, peer_role};

/// gRPC's default limit.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

pub(crate) fn charge(budget: &Budget, mut request: Request<Body>) -> Request<Body> {
    let connection = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let role = connection.and_then(|connection| Some(peer_role(&connection.peer_certs()?).ok()?.1));
    let charge = match role {
        // These act for many users, whose stalled shells or steps must not keep logs and witnesses
        // from working.
        Some(role @ (Role::Member(_) | Role::Node(_))) => {
            let method = request.uri().path();
            budget.for_client(format!("{role}{method}"), MAX_MESSAGE_BYTES)
        }
        // No service accepts them.
        Some(Role::Client(_)) | None => budget.for_anonymous(String::new()),
    };
    *request.body_mut() = RequestBody::take(&mut request, charge).stream();
    request
}
