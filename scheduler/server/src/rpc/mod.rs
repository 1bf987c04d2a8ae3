//! The gRPC machinery that all services share.
//!
//! A request arrives on one of the [`connections`], and the [`router`] authenticates, limits and routes it according to the table in
//! [`methods`]. [`channels`] and [`agent_fanout`] are for outgoing requests.

pub mod agent_fanout;
pub mod backpressure;
pub mod channels;
pub mod connections;
mod credential;
pub mod methods;
pub mod paging;
pub mod request;
pub mod router;
pub mod stacks;
pub mod status;
