//! TODO

pub mod agent_fanout;
pub mod backpressure;
pub mod channels;
pub mod connections;
pub mod methods;
pub mod paging;
pub mod request;
pub mod router;
pub mod status;
