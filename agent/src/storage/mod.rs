//! Storage on the node: mounting [`volumes`], exporting directories with the [`nfs_server`], keeping each job's [`workdir`], and
//! monitoring the [`disk`].

pub mod disk;
pub mod nfs_server;
pub mod on_demand;
pub mod removed;
pub mod volumes;
pub mod workdir;
