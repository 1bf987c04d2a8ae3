//! Requests to the gRPC services, as the signed-in user.

pub(crate) mod kinds;
pub(crate) mod retry;
