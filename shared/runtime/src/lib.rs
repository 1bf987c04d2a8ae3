//! Code that the Trainyard programs share and that needs a clock, files or a network. The pure code
//! is in `trainyard-shared`. Code that only one program needs belongs in neither.
//!
//! | Module | Contents |
//! |---|---|
//! | [`client`] | A gRPC client that survives the loss of a scheduler |
//! | [`copy`] | Checks that the copy of a file is whole |
//! | [`daemon`] | Settings, logging, signals, metrics, traces and the HTTP port |
//! | [`private_dir`] | Directories that only their owner can enter |
//! | [`proc`] | The files of `/proc` |
//! | [`rpc`] | Connections, HTTP/2 settings and overload |
//! | [`text_file`] | Reading settings, tokens and certificates |
//! | [`tls`] | Certificates, the certificate authority and join tokens |

mod causes;
pub mod client;
pub mod copy;
pub mod daemon;
pub mod private_dir;
pub mod proc;
pub mod registry_logins;
pub mod rpc;
pub mod text_file;
pub mod tls;
