//! The reasons in the `google.rpc.ErrorInfo` of a failed request. Programs use them to distinguish
//! errors that have the same code; users read the message instead.

/// `domain` of every `ErrorInfo` of Trainyard.
pub const DOMAIN: &str = "trainyard";

/// With ABORTED: the member lost its leadership while the command was on its way. It may have been
/// committed or not: repeat it with the same request id.
pub const LEADERSHIP_LOST: &str = "LEADERSHIP_LOST";

/// With UNAVAILABLE: the member is not the leader, and could not forward the request. Nothing was
/// applied.
pub const NOT_LEADER: &str = "NOT_LEADER";

/// With FAILED_PRECONDITION: not every scheduler supports the request yet. The metadata has
/// `neededLevel` and `groupLevel`.
pub const FEATURE_LEVEL: &str = "FEATURE_LEVEL";

/// With FAILED_PRECONDITION, to a scheduler that joins: another one that was added before has not
/// caught up yet. One joins at a time.
pub const MEMBER_JOINING: &str = "MEMBER_JOINING";

/// With RESOURCE_EXHAUSTED: the server is overloaded. Nothing was applied; retry after the delay in
/// `google.rpc.RetryInfo`.
pub const OVERLOADED: &str = "OVERLOADED";

/// With RESOURCE_EXHAUSTED: a limit of a quota is reached. Trying again does not help. The numbers
/// are in the metadata of the details: `quota`, `limitName`, `used`, `limit` and `wanted`.
pub const QUOTA_EXCEEDED: &str = "QUOTA_EXCEEDED";

/// With FAILED_PRECONDITION, to an agent: another host has the identity of its node. The way out is
/// in the message.
pub const IDENTITY_IN_USE: &str = "IDENTITY_IN_USE";

/// With FAILED_PRECONDITION, to an agent: its node was deleted. It stays away until it is started
/// again.
pub const NODE_DELETED: &str = "NODE_DELETED";

/// The schedulers respond, but a node or its storage does not.
pub const NODE_UNREACHABLE: &str = "NODE_UNREACHABLE";

/// The file system that holds a storage is not mounted on the node. With FAILED_PRECONDITION, no
/// other node has it either.
pub const STORAGE_NOT_MOUNTED: &str = "STORAGE_NOT_MOUNTED";

/// With UNAUTHENTICATED, as a key in the metadata of the details: the credential has expired by
/// this scheduler's clock. Nothing was carried out, and another scheduler may accept it.
pub const EXPIRED_KEY: &str = "expired";
