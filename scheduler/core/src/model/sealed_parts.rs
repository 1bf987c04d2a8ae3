//! The two parts of the sealed values of a job that has encrypted variables or registry logins.
//!
//! A job's secrets are deleted when it finishes, and those are kept for a retry. `apply` has no
//! key, so the leader seals them separately.

/// Stands where other sealed values have the ID of their key.
const MARK: &[u8; 8] = b"\0parts\0\0";

/// `others` may be empty.
#[must_use]
pub fn join(others: &[u8], variables: &[u8]) -> Vec<u8> {
    let length = (others.len() as u64).to_le_bytes();
    [&MARK[..], &length, others, variables].concat()
}

/// The arguments of [`join`]. `None`: the values have one part.
#[must_use]
pub fn split(sealed: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, parts) = sealed.strip_prefix(MARK)?.split_first_chunk()?;
    parts.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
}
