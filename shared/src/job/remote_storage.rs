//! Parses the URLs of GlusterFS volumes, Lustre file systems and object stores.
//!
//! Root passes the parts to mount programs, so each part has a fixed alphabet. Errors never repeat
//! the URL, which may contain a key by mistake.

use trainyard_proto::v1::{
    RemoteStorage, RemoteVolume, StorageBinding, StorageCredentials, Volume, storage_binding,
    volume,
};

use crate::text::size;

/// The schemes of the URLs.
pub const SCHEMES: [&str; 4] = ["gluster", "lustre", "s3", "azure"];
const FORMS: &str = "expected gluster://SERVER/VOLUME, lustre://NID/FILESYSTEM, s3://BUCKET or azure://ACCOUNT/CONTAINER";
const MAX_BYTES: usize = 2048;

/// A parsed URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The kind of storage.
    pub service: Service,
    /// Gluster's servers, Lustre's management nodes or Azure's account. Empty for S3.
    pub host: String,
    /// The volume, file system, bucket or container.
    pub name: String,
    /// Empty, or `/` and a directory.
    pub directory: String,
    /// What follows the `?`.
    pub options: Options,
}

/// A kind of storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// GlusterFS.
    Gluster,
    /// Lustre.
    Lustre,
    /// Amazon S3, or a store with its protocol.
    S3,
    /// Azure Blob Storage.
    Azure,
}

/// The options of a URL. All but `read_only` are for object stores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether the store is used without credentials.
    pub anonymous: bool,
    /// The URL of the service, if it is not the public cloud's.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// The implementation of S3. With any name, the bucket may be part of the host's name.
    pub provider: Option<String>,
    /// The size that the node's cache has at least.
    pub cache_bytes: Option<u64>,
    /// How long a node takes old files as unchanged.
    pub refresh_seconds: Option<u32>,
}

impl Location {
    /// Parses a URL.
    ///
    /// # Errors
    /// What is wrong, and how to write it.
    pub fn parse(url: &str) -> Result<Self, String> {
        if url.len() > MAX_BYTES {
            return Err(format!("must be at most {MAX_BYTES} bytes long"));
        }
        let (place, query) = url.split_once('?').unwrap_or((url, ""));
        let (scheme, path) = place.split_once("://").ok_or(FORMS)?;
        let mut parts = path.trim_end_matches('/').split('/');
        let mut next = |extra| parts.next().filter(|it| is_word(it, extra)).ok_or(FORMS);
        let (service, host) = match scheme {
            "gluster" => (Service::Gluster, next(".-_,")?),
            "lustre" => (Service::Lustre, next(".-_,:@")?.trim_end_matches(':')),
            "s3" => (Service::S3, ""),
            "azure" => (Service::Azure, next("")?),
            _ => return Err(FORMS.to_owned()),
        };
        let name = next(".-_")?;
        if !host.is_empty() && host.split([',', ':']).any(str::is_empty) {
            return Err(FORMS.to_owned());
        }
        let mut location = Self {
            service,
            host: host.to_owned(),
            name: name.to_owned(),
            directory: String::new(),
            options: Options::default(),
        };
        for part in parts {
            let is_plain = |c: char| c.is_alphanumeric() || ".-_=+".contains(c);
            if matches!(part, "" | "." | "..") || !part.chars().all(is_plain) {
                return Err("the directory can contain only letters, digits and `.-_=+`, and no `..`; bind its parent instead".to_owned());
            }
            location.directory.extend(["/", part]);
        }
        for option in query.split('&').filter(|option| !option.is_empty()) {
            location.set(option)?;
        }
        Ok(location)
    }

    fn set(&mut self, option: &str) -> Result<(), String> {
        let (is_store, is_s3) = (self.is_object_store(), self.service == Service::S3);
        let options = &mut self.options;
        match option.split_once('=') {
            None if option == "readOnly" => options.read_only = true,
            None if option == "anonymous" && is_store => options.anonymous = true,
            Some(("endpoint", url)) if is_store => {
                let rest = url.strip_prefix("https://").or(url.strip_prefix("http://"));
                if !rest.is_some_and(|rest| is_word(&rest.replace(['[', ']'], "0"), ".-_:/")) {
                    return Err(
                        "endpoint must look like https://HOST:PORT, without a user or a key"
                            .to_owned(),
                    );
                }
                options.endpoint = Some(url.trim_end_matches('/').to_owned());
            }
            Some(("region", name)) if is_s3 && is_word(name, "-_") => {
                options.region = Some(name.to_owned())
            }
            Some(("provider", name)) if is_s3 && is_word(name, "") => {
                options.provider = Some(name.to_owned())
            }
            Some(("cacheSize", text)) if is_store => {
                let bytes = size::parse(text)
                    .ok()
                    .filter(|it| (1_000_000..1 << 60).contains(it));
                options.cache_bytes =
                    Some(bytes.ok_or("cacheSize must be a size of at least 1M, such as 50G")?);
            }
            Some(("refreshSeconds", text)) if is_store => {
                options.refresh_seconds = Some(refresh_seconds(text)?);
            }
            _ if is_store => {
                let of_s3 = if is_s3 {
                    "region=NAME, provider=NAME, "
                } else {
                    ""
                };
                return Err(format!(
                    "unknown option; use endpoint=URL, {of_s3}cacheSize=SIZE, refreshSeconds=N, readOnly or anonymous, and keep credentials out of the URL"
                ));
            }
            _ => return Err("unknown option; this storage has only readOnly".to_owned()),
        }
        Ok(())
    }

    /// Whether it is S3 or Azure Blob Storage, whose files have no owners.
    #[must_use]
    pub fn is_object_store(&self) -> bool {
        matches!(self.service, Service::S3 | Service::Azure)
    }

    /// Whether a binding needs credentials.
    #[must_use]
    pub fn needs_credentials(&self) -> bool {
        self.is_object_store() && !self.options.anonymous
    }

    /// Checks that the credentials suit the storage. The error names the expected kind.
    pub fn check(&self, credentials: &StorageCredentials) -> Result<(), &'static str> {
        let values = values(credentials);
        if values
            .iter()
            .any(|it| it.len() > MAX_BYTES || it.contains(char::is_control))
        {
            return Err(
                "a key is too long or contains a line break or another control character; copy it again",
            );
        }
        match (self.service, values.map(|value| !value.is_empty())) {
            _ if !self.needs_credentials() => Err("this storage takes no credentials; remove them"),
            (Service::S3, [true, true, false, false]) => Ok(()),
            (Service::S3, _) => Err("S3 needs accessKeyId and secretAccessKey, and nothing else"),
            (_, [false, false, key, token]) if key != token => Ok(()),
            _ => Err("Azure needs either accountKey or sasToken"),
        }
    }
}

fn refresh_seconds(text: &str) -> Result<u32, &'static str> {
    text.parse()
        .map_err(|_| "refreshSeconds must be a whole number below 4294967296, such as 3600")
}

/// Splits `/PATH:refreshSeconds=N`, the end of a mount's short form.
///
/// # Errors
/// The option is malformed.
pub fn split_refresh(text: &str) -> Result<(&str, Option<u32>), &'static str> {
    match text.split_once(":refreshSeconds=") {
        Some((path, seconds)) => Ok((path, Some(refresh_seconds(seconds)?))),
        None if text.contains("refreshSeconds=") => {
            Err("put a colon before the option, as in STORAGE:/PATH:refreshSeconds=3600")
        }
        None => Ok((text, None)),
    }
}

fn is_word(text: &str, extra: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
}

/// A URL without its options, for messages.
#[must_use]
pub fn without_options(url: &str) -> &str {
    url.split('?').next().unwrap_or(url)
}

/// All fields of the credentials, in the order of their numbers.
#[must_use]
pub fn values(keys: &StorageCredentials) -> [&str; 4] {
    [
        &keys.access_key_id,
        &keys.secret_access_key,
        &keys.account_key,
        &keys.sas_token,
    ]
    .map(String::as_str)
}

/// The remote storage of a binding.
#[must_use]
pub fn of(binding: &StorageBinding) -> Option<&RemoteStorage> {
    match &binding.target {
        Some(storage_binding::Target::Remote(remote)) => Some(remote),
        _ => None,
    }
}

/// The object store at a URL. `None`: the URL is that of other storage.
#[must_use]
pub fn bucket(url: &str) -> Option<Location> {
    Location::parse(url).ok().filter(Location::is_object_store)
}

/// The object store behind a binding.
#[must_use]
pub fn bound_bucket(binding: &StorageBinding) -> Option<Location> {
    bucket(&of(binding)?.url)
}

/// The object store behind a volume.
#[must_use]
pub fn bucket_of(volume: &Volume) -> Option<Location> {
    match &volume.source {
        Some(volume::Source::Remote(remote)) => bucket(&remote.url),
        _ => None,
    }
}

/// The remote storage among bindings, with its share names.
pub fn in_bindings(
    bindings: &mut [StorageBinding],
) -> impl Iterator<Item = (&str, &mut RemoteStorage)> {
    bindings
        .iter_mut()
        .filter_map(|binding| match &mut binding.target {
            Some(storage_binding::Target::Remote(remote)) => Some((binding.share.as_str(), remote)),
            _ => None,
        })
}

/// The remote storage among volumes.
pub fn in_volumes(volumes: &mut [Volume]) -> impl Iterator<Item = &mut RemoteVolume> {
    volumes
        .iter_mut()
        .filter_map(|volume| match &mut volume.source {
            Some(volume::Source::Remote(remote)) => Some(remote),
            _ => None,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_a_host_a_name_and_a_directory() {
        for (url, parts) in [
            (
                "gluster://a,b.example/vol/x/y/",
                ["a,b.example", "vol", "/x/y"],
            ),
            (
                "lustre://10.0.0.1@o2ib:10.0.0.2@o2ib:/fs",
                ["10.0.0.1@o2ib:10.0.0.2@o2ib", "fs", ""],
            ),
            (
                "s3://sets/year=2030?endpoint=http://[::1]:9000&readOnly",
                ["", "sets", "/year=2030"],
            ),
            (
                "azure://lab/sets?cacheSize=5G&anonymous",
                ["lab", "sets", ""],
            ),
        ] {
            let found = Location::parse(url).unwrap();
            assert_eq!([found.host, found.name, found.directory], parts);
        }
    }

    #[test]
    fn wrong_urls_are_refused_without_being_repeated() {
        for url in [
            "ftp://hunter2/x",
            "s3://",
            "s3://id:hunter2@bucket",
            "s3://bucket/../x",
            "s3://bucket?endpoint=https://id:hunter2@host",
            "s3://bucket?cacheSize=10",
            "azure://lab/sets?sig=hunter2",
            "azure://lab",
            "gluster://-f/vol",
            "gluster://a,,b/vol",
            "gluster://a/vol/x,suid",
            "lustre://a@tcp/fs?anonymous",
        ] {
            assert!(
                !Location::parse(url).unwrap_err().contains("hunter2"),
                "{url}"
            );
        }
    }
}
