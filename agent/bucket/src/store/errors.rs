//! What a failed request means, and when it is repeated. The codes are those of Amazon's "Error
//! responses" and of Azure's "Blob Storage error codes".

use std::time::{Duration, Instant};
use std::{fmt, io};

/// How long a responding store may go on failing an operation with temporary errors, such as HTTP
/// 503, after the transport has first given up on one of its requests.
const TEMPORARY_ERROR_MAX: Duration = Duration::from_secs(60);
/// The same for a refusal that the transport does not repeat.
const REFUSAL_MAX: Duration = Duration::from_millis(if cfg!(test) { 0 } else { 3_000 });
/// How long the transport repeats one request.
const TEMPORARY_REPEATED: Duration = Duration::from_secs(30);
const DENIAL_REPEATED: Duration = Duration::from_secs(2);
const MESSAGE_CHARACTERS: usize = 500;

/// Why a request has failed.
#[derive(Debug)]
pub enum Error {
    /// There is no such object.
    NotFound,
    /// The object is not the version that the request names.
    Changed,
    /// There is no such bucket or container.
    NoBucket,
    /// Waiting may help.
    Temporary(String),
    /// The keys or the object's state do not permit the request. With the store's message.
    Denied(String),
    /// The store cannot carry out the request.
    Refused(String),
    /// An error of the node's own disk.
    Local(io::Error),
}

impl Error {
    /// How long the same request is sent again.
    pub(super) fn patience(&self) -> Duration {
        match self {
            Error::Temporary(_) => TEMPORARY_REPEATED,
            Error::Denied(_) => DENIAL_REPEATED,
            Error::NotFound
            | Error::Changed
            | Error::NoBucket
            | Error::Refused(_)
            | Error::Local(_) => Duration::ZERO,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NotFound => formatter.write_str("the object does not exist"),
            Error::Changed => formatter.write_str("the object has changed"),
            Error::NoBucket => formatter.write_str("the bucket or container does not exist"),
            Error::Temporary(message) | Error::Denied(message) | Error::Refused(message) => {
                formatter.write_str(message)
            }
            Error::Local(error) => error.fmt(formatter),
        }
    }
}

/// A response that is no success.
#[derive(Debug, Default)]
pub(super) struct Rejection {
    pub(super) status: u16,
    pub(super) code: String,
    pub(super) message: String,
    /// Where the bucket is, if S3 says so.
    pub(super) region: Option<String>,
}

impl Rejection {
    pub(super) fn error(&self) -> Error {
        let message = || short(&self.to_string());
        match (self.status, self.code.as_str()) {
            (_, "NoSuchBucket" | "ContainerNotFound") => Error::NoBucket,
            // The request was slow or damaged, or has met another one for the same object.
            (
                _,
                "RequestTimeout"
                | "IncompleteBody"
                | "BadDigest"
                | "OperationAborted"
                | "ConditionalRequestConflict"
                | "NoSuchUpload"
                | "InvalidBlockList"
                | "PendingCopyOperation",
            ) => Error::Temporary(message()),
            (404, _) => Error::NotFound,
            // An Azure lease is no version.
            (412, code) if code.contains("Lease") => Error::Denied(message()),
            (304 | 412 | 416, _) | (409, "BlobAlreadyExists") => Error::Changed,
            (408 | 429 | 499 | 500 | 502.., _) => Error::Temporary(message()),
            (401 | 403 | 409, _) => Error::Denied(message()),
            (_, "InvalidBlobOrBlock") => Error::Refused(format!(
                "{}; another tool has left blocks of an interrupted upload, so upload a small file with this name first",
                message()
            )),
            _ => Error::Refused(message()),
        }
    }

    /// How long the same request is sent again.
    pub(super) fn patience(&self) -> Duration {
        match self.error() {
            // Only a new upload can help.
            _ if matches!(&*self.code, "NoSuchUpload" | "InvalidBlockList") => Duration::ZERO,
            error => error.patience(),
        }
    }

    pub(super) fn is_unimplemented(&self) -> bool {
        self.status == 501 || self.code == "NotImplemented"
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "HTTP {} {}", self.status, self.code)?;
        match self.message.lines().next() {
            Some(line) => write!(formatter, ": {line}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Rejection {}

/// One short line without the queries of URLs, which can contain a signature.
pub(super) fn short(text: &str) -> String {
    let words = text.split_whitespace().filter_map(|word| {
        let end = word.find('?').filter(|_| word.contains('/'));
        word[..end.unwrap_or(word.len())].split("sig=").next()
    });
    let line = words.collect::<Vec<_>>().join(" ");
    let printable = line.chars().filter(|character| !character.is_control());
    printable.take(MESSAGE_CHARACTERS).collect()
}

/// Tells an outage, which is waited out as on a hard NFS mount, from a refusal.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// The first of the failures in a row after which the store has responded.
    since: Option<Instant>,
}

impl Retries {
    /// Records a failure. `responds`: the store has answered another request afterwards. The first
    /// such failure may still date from an outage.
    pub(crate) fn is_refusal(&mut self, error: &Error, responds: bool, now: Instant) -> bool {
        let earlier = self.since.filter(|_| responds);
        self.since = responds.then(|| earlier.unwrap_or(now));
        let patience = match error {
            Error::Temporary(_) => TEMPORARY_ERROR_MAX,
            Error::Denied(_) => Duration::ZERO,
            _ => REFUSAL_MAX,
        };
        earlier.is_some_and(|since| now - since >= patience)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(status: u16, code: &str) -> Error {
        let code = code.to_owned();
        let rejection = Rejection {
            status,
            code,
            ..Rejection::default()
        };
        rejection.error()
    }

    fn refused_at(status: u16, responds: impl Fn(u64) -> bool) -> Option<u64> {
        let (mut retries, start) = (Retries::default(), Instant::now());
        (0..10_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            retries.is_refusal(&error(status, ""), responds(*second), now)
        })
    }

    #[test]
    fn only_a_responding_store_refuses() {
        assert_eq!(refused_at(403, |_| true), Some(1));
        assert_eq!(refused_at(503, |_| true), Some(60));
        assert_eq!(refused_at(503, |at| at >= 500), Some(560));
        assert_eq!(refused_at(503, |at| at % 50 > 0), None);
        assert_eq!(refused_at(403, |_| false), None);
    }

    #[test]
    fn the_code_counts_before_the_status() {
        for (status, code, expected) in [
            (400, "RequestTimeout", "Temporary"),
            (409, "ConditionalRequestConflict", "Temporary"),
            (404, "NoSuchUpload", "Temporary"),
            (503, "SlowDown", "Temporary"),
            (500, "OperationTimedOut", "Temporary"),
            (404, "NoSuchBucket", "NoBucket"),
            (404, "ContainerNotFound", "NoBucket"),
            (404, "NoSuchKey", "NotFound"),
            (404, "", "NotFound"),
            (412, "PreconditionFailed", "Changed"),
            (409, "BlobAlreadyExists", "Changed"),
            (412, "LeaseIdMissing", "Denied"),
            (409, "BlobArchived", "Denied"),
            (403, "RequestTimeTooSkewed", "Denied"),
            (400, "EntityTooLarge", "Refused"),
            (501, "NotImplemented", "Refused"),
        ] {
            let found = format!("{:?}", error(status, code));
            assert!(found.starts_with(expected), "{code}: {found}");
        }
    }

    #[test]
    fn a_message_has_no_signature() {
        let text = "PUT https://h/c?sv=1&sig=hunter2\n failed &sig=hunter2";
        assert_eq!(short(text), "PUT https://h/c failed &");
    }
}
