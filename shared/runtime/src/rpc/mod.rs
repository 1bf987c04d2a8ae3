//! The gRPC transport of clients and daemons: connections, HTTP/2 settings, overload and statuses.

pub mod addresses;
pub mod budget;
pub mod coalesce;
pub mod frame;
pub mod http2;
pub mod overload;
pub mod partial_removal;
pub mod replay;
pub mod request_body;
pub mod status_size;
