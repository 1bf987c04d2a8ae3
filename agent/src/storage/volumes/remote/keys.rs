//! The variables in which a daemon gets the keys of its object store. Keys are never arguments.

use trainyard_bucket::{self as bucket, Address};
use trainyard_proto::v1::StorageCredentials;
use trainyard_shared::job::remote_storage::{self, Location, Service};

use crate::layout::environment::Environment;

/// For each field of the credentials.
pub(super) const NAMES: [&str; 4] = [
    "STORE_ACCESS_KEY_ID",
    "STORE_SECRET_ACCESS_KEY",
    "STORE_ACCOUNT_KEY",
    "STORE_SAS_TOKEN",
];

pub(super) fn environment(keys: &StorageCredentials) -> Environment {
    let pairs = NAMES.into_iter().zip(remote_storage::values(keys));
    let pairs = pairs.filter(|(_, value)| !value.is_empty());
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// `variable` reads the daemon's environment.
pub(super) fn address(location: Location, variable: impl Fn(&str) -> Option<String>) -> Address {
    let [id, secret, key, token] = NAMES.map(variable);
    let service = if location.service == Service::S3 {
        bucket::Service::S3 {
            region: location.options.region,
            has_provider: location.options.provider.is_some(),
            keys: id.zip(secret),
        }
    } else {
        let query = |token: String| {
            token
                .split_once('?')
                .map_or(token.clone(), |it| it.1.to_owned())
        };
        bucket::Service::Azure {
            account: location.host,
            key,
            sas_token: token.map(query),
        }
    };
    Address {
        service,
        endpoint: location.options.endpoint,
        bucket: location.name,
        directory: location.directory,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_may_have_the_start_of_its_url() {
        for value in [
            "sv=1&sig=x",
            "?sv=1&sig=x",
            "https://a.example/c?sv=1&sig=x",
        ] {
            let location = Location::parse("azure://a/c").unwrap();
            let found = address(location, |asked| {
                (asked == "STORE_SAS_TOKEN").then(|| value.to_owned())
            });
            assert!(matches!(
                found.service,
                bucket::Service::Azure { sas_token: Some(token), key: None, .. } if token == "sv=1&sig=x"
            ));
        }
    }
}
