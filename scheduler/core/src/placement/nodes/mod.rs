//! TODO

pub(crate) mod availability;
pub(crate) mod cluster_size;
pub(crate) mod fit;
pub(crate) mod selection;
pub(crate) mod suspects;
pub(crate) mod team_nodes;
