//! Carries the result of a removal that has failed halfway, in the error from the agent.

use prost::Message;
use tonic::Status;
use tonic::metadata::MetadataValue;
use trainyard_proto::v1::StorageEnd;

const KEY: &str = "trainyard-removed-bin";

/// Adds what was removed to the error.
pub fn attach(status: &mut Status, removed: &StorageEnd) {
    let value = MetadataValue::from_bytes(&removed.encode_to_vec());
    status.metadata_mut().insert_bin(KEY, value);
}

/// What was removed, if the error is that of a removal which has started.
#[must_use]
pub fn of(status: &Status) -> Option<StorageEnd> {
    StorageEnd::decode(status.metadata().get_bin(KEY)?.to_bytes().ok()?).ok()
}
