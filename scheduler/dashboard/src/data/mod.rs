//! Data that several pages need, fetched from the gRPC services.

pub(crate) mod calls;
pub(crate) mod holdings;
pub(crate) mod search;
pub(crate) mod storage_files;
pub(crate) mod waiting;
