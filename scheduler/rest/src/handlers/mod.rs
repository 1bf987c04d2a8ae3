//! The handlers of the REST API. `route` selects one for each request.

pub(crate) mod accounts;
pub(crate) mod create;
pub(crate) mod job_files;
pub(crate) mod operations;
pub(crate) mod providers;
pub(crate) mod resources;
pub(crate) mod sign_in;
