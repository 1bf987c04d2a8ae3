//! Passes on two facts from Azure's responses that OpenDAL would drop: whether a copy has finished,
//! and the metadata in a listing. Each is moved to a field that OpenDAL keeps.

use http::{HeaderMap, HeaderName, Request};
use opendal_core::raw::new_http_uri_invalid_error;
use opendal_core::{Buffer, Metadata, Result};

/// The names of an object's metadata.
pub(super) const MODIFIED: &str = "mtime";
pub(super) const IS_DIRECTORY: &str = "hdi_isfolder";
pub(super) const COPY_STATUS: &str = "trainyard-copy";

pub(super) fn is_listing(request: &Request<Buffer>) -> bool {
    let query = request.uri().query().unwrap_or_default();
    query.split('&').any(|pair| pair == "comp=list")
}

/// Makes a listing include metadata.
pub(super) fn ask_for_metadata(request: &mut Request<Buffer>) -> Result<()> {
    let uri = format!("{}&include=metadata", request.uri()).parse();
    *request.uri_mut() = uri.map_err(new_http_uri_invalid_error)?;
    Ok(())
}

pub(super) fn keep_copy_status(headers: &mut HeaderMap) {
    let name = HeaderName::from_static("x-ms-meta-trainyard-copy");
    let status = headers.remove("x-ms-copy-status");
    headers.extend(status.map(|status| (name, status)));
}

/// The text of the first element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

/// Makes the content type of each blob carry its metadata, for [`listed_value`].
pub(super) fn keep_metadata(listing: &str) -> String {
    let keep = |text: &str| {
        let (directories, blob) = text.rsplit_once("<Blob>")?;
        let (_, metadata) = blob.split_once("<Metadata>")?;
        let (before, rest) = blob.split_once("<Content-Type>")?;
        // Azure ignores the case of names, but lists them as they were written.
        let metadata = metadata.to_ascii_lowercase();
        let pair = |name| Some(format!("{name}={};", element(&metadata, name)?));
        let pairs: String = [MODIFIED, IS_DIRECTORY]
            .into_iter()
            .filter_map(pair)
            .collect();
        Some(format!(
            "{directories}<Blob>{before}<Content-Type>{pairs}{rest}"
        ))
    };
    let blobs = listing.split_inclusive("</Blob>");
    blobs
        .map(|blob| keep(blob).unwrap_or_else(|| blob.to_owned()))
        .collect()
}

pub(super) fn listed_value<'a>(blob: &'a Metadata, name: &str) -> Option<&'a str> {
    let mut pairs = blob.content_type()?.split(';');
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}
