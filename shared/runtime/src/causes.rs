//! The chain of an error's causes.

use std::error::Error;
use std::io;

/// The error itself, then its causes.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats an error and its causes, without duplicates.
pub(crate) fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in causes(error).skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Whether TLS rejected the connection. It reports its errors and the peer's alerts as invalid
/// data.
pub(crate) fn is_refused_by_tls(error: &(dyn Error + 'static)) -> bool {
    let mut of_io = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    of_io.any(|cause| cause.kind() == io::ErrorKind::InvalidData)
}
