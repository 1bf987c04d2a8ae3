//! Storage on the node: mounts [`volumes`], and keeps what each job leaves in its [`workdir`].

pub mod kept;
pub mod on_demand;
pub mod removed;
pub mod trash;
pub mod volumes;
pub mod workdir;
