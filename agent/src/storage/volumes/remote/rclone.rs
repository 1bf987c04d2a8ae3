//! The commands with which rclone checks and mounts an object store, and the meaning of its
//! messages. Runs nothing.
//!
//! Credentials are never arguments. rclone reads no configuration file, and never uses the node's
//! own cloud identity.

use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::StorageCredentials;
use trainyard_shared::job::remote_storage::{Location, Service};
use trainyard_shared::text::escape;

use crate::layout::environment::Environment;
use crate::os::user::Credentials;

/// The first release whose mounts have symbolic links.
const OLDEST: (u32, u32) = (1, 69);
pub(super) const REMEDY: &str =
    "install rclone 1.69 or later in /usr/local/bin, and the package fuse3";
const DEFAULT_CACHE_BYTES: u64 = 10 << 30;
const DEFAULT_REFRESH_SECONDS: u32 = 10;

/// Who uses a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Audience {
    /// The account of one job.
    Job,
    /// All jobs of a cluster.
    Cluster,
    /// The file requests of one account.
    Requests,
}

/// The variables that describe the store.
pub(super) fn environment(location: &Location, keys: &StorageCredentials) -> Environment {
    let mut variables = Environment::new();
    let mut set = |name: &str, value: &str| {
        if !value.is_empty() {
            variables.insert(format!("RCLONE_{name}"), value.to_owned());
        }
    };
    let options = &location.options;
    let endpoint = options.endpoint.as_deref();
    set("CONFIG", "/dev/null");
    if location.service == Service::S3 {
        let provider = if endpoint.is_some() { "Other" } else { "AWS" };
        set(
            "S3_PROVIDER",
            options.provider.as_deref().unwrap_or(provider),
        );
        // rclone takes an ETag for an MD5 sum, which it is not in a bucket with KMS encryption, and
        // deletes an upload that seems to differ. The store still checks each `Content-MD5`.
        set("IGNORE_CHECKSUM", "true");
        set("NO_CHECKSUM", "true");
        set("S3_USE_MULTIPART_ETAG", "false");
        set("S3_ENDPOINT", endpoint.unwrap_or_default());
        set("S3_REGION", options.region.as_deref().unwrap_or_default());
        set("S3_ACCESS_KEY_ID", &keys.access_key_id);
        set("S3_SECRET_ACCESS_KEY", &keys.secret_access_key);
    } else if keys.sas_token.is_empty() {
        set("AZUREBLOB_ENDPOINT", endpoint.unwrap_or_default());
        set("AZUREBLOB_ACCOUNT", &location.host);
        set("AZUREBLOB_KEY", &keys.account_key);
    } else {
        let public = format!("https://{}.blob.core.windows.net", location.host);
        let (service, token) = (
            endpoint.unwrap_or(&public),
            keys.sas_token.trim_start_matches('?'),
        );
        set(
            "AZUREBLOB_SAS_URL",
            &format!("{service}/{}?{token}", location.name),
        );
    }
    variables
}

pub(super) fn path(location: &Location) -> String {
    let backend = if location.service == Service::S3 {
        "s3"
    } else {
        "azureblob"
    };
    format!(":{backend}:{}{}/", location.name, location.directory)
}

pub(super) fn command(environment: &Environment) -> Command {
    let mut command = Command::new("rclone");
    command.env_clear().envs(environment);
    command
}

/// Lists an empty prefix, which checks the server, the keys and the bucket at little cost.
pub(super) fn probe(location: &Location, environment: &Environment) -> Command {
    let mut command = command(environment);
    command.args(["lsf", "--retries=1", "--low-level-retries=2"]);
    command.arg(format!("{}.trainyard-probe/", path(location)));
    command
}

pub(super) fn mount(
    location: &Location,
    environment: &Environment,
    (audience, user): (Audience, &Credentials),
    cache: &Path,
    target: &Path,
) -> Command {
    let options = &location.options;
    let mut command = command(environment);
    command.arg("mount").arg(path(location)).arg(target);
    command.arg("--cache-dir").arg(cache).args([
        format!("--devname={}", path(location).trim_matches([':', '/'])),
        format!(
            "--vfs-cache-max-size={}B",
            options.cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES)
        ),
        format!("--uid={}", user.uid),
        format!("--gid={}", user.gid),
    ]);
    command.args([
        // Like a hard NFS mount: programs wait during an outage instead of failing.
        "--low-level-retries=1000000",
        "--vfs-cache-poll-interval=5s",
        // `renames` follows the log.
        "--log-level=INFO",
        "--vfs-links",
        // Otherwise two spellings of `é` name the same file.
        "--no-unicode-normalization",
        "--transfers=8",
        "--default-permissions",
        "--s3-directory-markers",
        "--s3-no-check-bucket",
        "--azureblob-directory-markers",
        "--azureblob-no-check-container",
    ]);
    command.args(options.read_only.then_some("--read-only"));
    command.args(Credentials::own().is_root().then_some("--allow-other"));
    command.arg(if audience == Audience::Cluster {
        "--umask=000"
    } else {
        "--umask=077"
    });
    if audience == Audience::Requests {
        // Each request waits for its upload, and must see what a job has just written.
        command.args([
            "--vfs-cache-mode=writes",
            "--vfs-cache-max-age=5s",
            "--vfs-write-back=50ms",
            "--dir-cache-time=1s",
            "--attr-timeout=0s",
            // One request returns one version of an object.
            "--vfs-read-chunk-size=0",
        ]);
    } else {
        let seconds = options.refresh_seconds.unwrap_or(DEFAULT_REFRESH_SECONDS);
        command.arg(format!("--dir-cache-time={seconds}s"));
        // On S3, a file's own time costs one request for each file after each listing.
        command.args((location.service == Service::S3).then_some("--use-server-modtime"));
        // Objects have no permissions, and scripts must run.
        command.args([
            "--vfs-cache-mode=full",
            "--vfs-write-back=3s",
            "--file-perms=0777",
        ]);
    }
    command
}

/// The release in the output of `rclone version`, if it is too old.
pub(super) fn outdated(output: &str) -> Option<&str> {
    let version = output.lines().next()?.strip_prefix("rclone v")?;
    let mut numbers = version
        .split(['.', '-'])
        .map_while(|it| it.parse::<u32>().ok());
    ((numbers.next()?, numbers.next()?) < OLDEST).then_some(version)
}

/// The HTTP status in a message. 0: no response.
fn status(message: &str) -> u32 {
    let after = ["StatusCode: ", "RESPONSE "]
        .iter()
        .find_map(|mark| message.split_once(mark));
    after
        .and_then(|(_, rest)| rest.get(..3)?.parse().ok())
        .unwrap_or(0)
}

/// Whether waiting may help.
pub(super) fn is_outage(message: &str) -> bool {
    let signs = [
        "dial tcp",
        "read tcp",
        "write tcp",
        "timeout",
        "deadline exceeded",
        "EOF",
        "connection",
    ];
    match status(message) {
        0 => signs.iter().any(|sign| message.contains(sign)),
        status => matches!(status, 408 | 429 | 500..),
    }
}

/// The last message of a log in one line, without signatures.
pub(super) fn last_message(log: &str) -> String {
    let marks = [
        "ERROR : ",
        "CRITICAL: ",
        "NOTICE: ",
        "last error was: ",
        "ListJSON: ",
    ];
    let ends = marks
        .iter()
        .filter_map(|mark| Some(log.rfind(mark)? + mark.len()));
    let words = log[ends.max().unwrap_or(0)..].split_whitespace();
    let words = words.filter(|word| !word.starts_with("---"));
    let words = words.filter_map(|word| word.split('?').next()?.split("sig=").next());
    escape::bounded(&words.collect::<Vec<_>>().join(" "), 500)
}

/// One failed try to upload a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FailedUpload {
    pub(super) file: String,
    pub(super) tries: u32,
    pub(super) reason: String,
}

/// The last failed try in a log.
pub(super) fn failed_upload(log: &str) -> Option<FailedUpload> {
    let (before, rest) = log.rsplit_once(": vfs cache: failed to upload try #")?;
    let (_, file) = before.rsplit_once("ERROR : ")?;
    let (tries, rest) = rest.split_once(',')?;
    let (_, reason) = rest
        .split(" ERROR : ")
        .next()?
        .split(" INFO  : ")
        .next()?
        .split_once(": ")?;
    Some(FailedUpload {
        file: file.to_owned(),
        tries: tries.parse().ok()?,
        reason: last_message(reason),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_upload_is_read_without_its_signature() {
        let log = "ERROR : a/b: vfs cache: failed to upload try #5, will retry in 8s: \
                   PUT https://h/c?sv=1&sig=hunter2\n------\nRESPONSE 403: no\n";
        let failed = failed_upload(log).unwrap();
        assert_eq!((&*failed.file, failed.tries), ("a/b", 5));
        assert_eq!(failed.reason, "PUT https://h/c RESPONSE 403: no");
    }

    #[test]
    fn a_busy_or_unreachable_store_is_an_outage() {
        for reason in [
            "StatusCode: 503, busy",
            "StatusCode: 429, slow",
            "StatusCode: 0, dial tcp",
        ] {
            assert!(is_outage(reason));
        }
        assert!(!is_outage("StatusCode: 0, x509: unknown authority"));
    }

    #[test]
    fn old_releases_are_named() {
        assert_eq!(outdated("rclone v1.60.1-DEV\n- os"), Some("1.60.1-DEV"));
        assert_eq!(outdated("rclone v1.100.0\n"), None);
    }
}
