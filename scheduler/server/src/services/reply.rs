//! Converts the reply to an applied command into a gRPC response.

use tonic::{Response, Status};
use trainyard_core::Reply;
use trainyard_proto::v1;

use crate::rpc::status;

/// A message that one variant of [`Reply`] carries.
pub(super) trait FromReply: Sized {
    /// Returns the message, or an internal error for any other variant.
    fn from_reply(reply: Reply) -> Result<Self, Status>;
}

macro_rules! from_reply {
    ($($message:ty: $variant:pat => $value:expr,)*) => {$(
        impl FromReply for $message {
            fn from_reply(reply: Reply) -> Result<Self, Status> {
                match reply {
                    $variant => Ok($value),
                    other => Err(unexpected(&other)),
                }
            }
        }
    )*};
}

from_reply! {
    v1::Certificate: Reply::Certificate(message) => message,
    v1::CreateJobArrayResponse: Reply::JobArray(message) => message,
    v1::JoinToken: Reply::JoinToken(message) => message,
    v1::Cluster: Reply::Cluster(message) => *message,
    v1::DeleteClusterResponse: Reply::ClusterDeleted(message) => message,
    v1::Experiment: Reply::Experiment(message) => message,
    v1::FileServer: Reply::FileServer(message) => *message,
    v1::Job: Reply::Job(message) => *message,
    v1::Token: Reply::Token(message) => message,
    v1::Workspace: Reply::Workspace(message) => message,
    u64: Reply::Count(count) => count,
    v1::Node: Reply::Node(message) => *message,
    v1::NodeClass: Reply::NodeClass(message) => *message,
    v1::Quota: Reply::Quota(message) => message,
    v1::User: Reply::User(message) => message,
}

/// Responds with the message that the reply carries.
pub(super) fn respond<T: FromReply>(reply: Reply) -> Result<Response<T>, Status> {
    T::from_reply(reply).map(Response::new)
}

/// `core` gave another kind of reply than the command asks for.
pub(super) fn unexpected(reply: &Reply) -> Status {
    status::internal(format!(
        "the command returned an unexpected type of reply: {reply:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_of_another_kind_is_an_internal_error() {
        let user = || Reply::User(v1::User::default());
        assert!(respond::<v1::User>(user()).is_ok());
        let error = respond::<v1::Cluster>(user()).unwrap_err();
        assert_eq!(error.code(), tonic::Code::Internal);
    }
}
