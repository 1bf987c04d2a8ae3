//! Accessors of a file server message.

use trainyard_proto::v1::{FileServer, ManagedFileServer, file_server};

/// The settings of a managed file server, or `None` for an external file server.
pub(crate) fn managed(server: &FileServer) -> Option<&ManagedFileServer> {
    match server.kind.as_ref()? {
        file_server::Kind::Managed(managed) => Some(managed),
        file_server::Kind::External(_) => None,
    }
}
