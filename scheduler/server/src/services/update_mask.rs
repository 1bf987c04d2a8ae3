//! Update masks: the fields that a request changes. `*` means all mutable fields.
//!
//! Commands of the log know a fixed list of paths. Any other valid path is merged into the stored
//! resource, and the fields that then differ are judged. No change is dropped silently.

use std::collections::BTreeSet;

use prost::{Message, Name};
use prost_types::FieldMask;
use tonic::{Code, Response, Status};
use trainyard_shared::rpc::field_mask::{self, is_within};

use crate::rpc::status;

/// How often a merge is repeated because the resource has changed meanwhile.
const RETRIES: usize = 16;
const MAX_PATHS: usize = 256;

/// The paths of a mask, and the mask that names them one by one, as commands have it. `None`: a
/// path is not one of `mutable`, so the request needs [`merge`].
pub(super) fn named(
    mask: Option<&FieldMask>,
    mutable: &[&'static str],
) -> Option<(BTreeSet<&'static str>, FieldMask)> {
    let known = |path: &String| mutable.iter().copied().find(|known| known == path);
    let found: BTreeSet<_> = match &mask?.paths[..] {
        [] => return None,
        [all] if all == "*" => mutable.iter().copied().collect(),
        paths => paths.iter().map(known).collect::<Option<_>>()?,
    };
    let paths = found.iter().map(|path| (*path).to_owned()).collect();
    Some((found, FieldMask { paths }))
}

/// `mutable` and the `newer` paths. `*` leaves out the newer ones unless the request sets one
/// (`are_given`), so that a client which does not know them never clears them.
pub(super) fn with_newer(
    mask: Option<&FieldMask>,
    mutable: &[&'static str],
    newer: &[&'static str],
    are_given: bool,
) -> Vec<&'static str> {
    let is_all = mask.is_some_and(|mask| mask.paths == ["*"]);
    [mutable, if is_all && !are_given { &[] } else { newer }].concat()
}

/// Merges `given` into the `stored` resource, and calls `update` with those of the `mutable` paths
/// that differ. The stored etag goes with it, so a concurrent change is never overwritten.
pub(super) async fn merge<M, F>(
    (given, name, etag): (&M, &str, &str),
    mask: Option<&FieldMask>,
    mutable: &[&str],
    stored: impl Fn() -> Option<M>,
    update: impl Fn(Option<M>, Option<FieldMask>) -> F,
) -> Result<Response<M>, Status>
where
    M: Message + Name + Default,
    F: Future<Output = Result<Response<M>, Status>>,
{
    let refuse = |problem: String| {
        let text = format!(
            "{problem}; these fields can be changed: {}",
            mutable.join(", ")
        );
        status::invalid_field("update_mask", text)
    };
    let mut paths = mask.cloned().unwrap_or_default().paths;
    if !(1..=MAX_PATHS).contains(&paths.len()) {
        return Err(refuse(format!("must list 1 to {MAX_PATHS} fields")));
    }
    paths.extend((!etag.is_empty()).then(|| "etag".to_owned()));
    let overlap = |one: &str, other: &str| is_within(one, other) || is_within(other, one);
    let mut retries = 0..RETRIES;
    loop {
        let current = stored().ok_or_else(|| status::not_found(name))?;
        let (merged, changed) = field_mask::merge(&current, given, &paths).map_err(refuse)?;
        if !etag.is_empty() && changed.iter().any(|path| path == "etag") {
            return Err(Status::aborted(format!(
                "{name} has changed since it was read; read it again"
            )));
        }
        if let Some(path) = changed
            .iter()
            .find(|path| !mutable.iter().any(|known| overlap(path, known)))
        {
            return Err(refuse(format!("{path:?} cannot be changed")));
        }
        if changed.is_empty() {
            return Ok(Response::new(current));
        }
        let differing = mutable
            .iter()
            .filter(|known| changed.iter().any(|path| overlap(path, known)));
        let paths = differing.map(|path| (*path).to_owned()).collect();
        match update(Some(merged), Some(FieldMask { paths })).await {
            Err(status) if status.code() == Code::Aborted && retries.next().is_some() => {}
            result => return result,
        }
    }
}
