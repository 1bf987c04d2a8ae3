//! The commands and variables with which rclone reaches an object store. Runs nothing.
//!
//! Credentials are never arguments. rclone reads no configuration file, and never uses the node's
//! own cloud identity.

use std::process::Command;

use trainyard_bucket::messages::PROBE;
use trainyard_proto::v1::StorageCredentials;
use trainyard_shared::job::remote_storage::{Location, Service};

use crate::layout::environment::Environment;

const OLDEST: (u32, u32) = (1, 69);
pub(super) const REMEDY: &str =
    "install rclone 1.69 or later in /usr/local/bin, and the package fuse3";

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
    command.arg(format!("{}{PROBE}/", path(location)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_releases_are_named() {
        assert_eq!(outdated("rclone v1.60.1-DEV\n- os"), Some("1.60.1-DEV"));
        assert_eq!(outdated("rclone v1.100.0\n"), None);
    }
}
