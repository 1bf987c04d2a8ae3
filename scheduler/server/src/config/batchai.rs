//! The table `[batchai]`: maps the names that Batch AI programs use to this site. It must be
//! identical on all schedulers, because any of them can respond.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::Spanned;
use trainyard_proto::v1::{
    HostImage, ImageBinding, StorageBinding, Workspace, image_binding, storage_binding,
};
use trainyard_shared::validate;

use super::error::ConfigError;

/// An image that is the host itself.
const HOST: &str = "host";

/// How the names in [Batch AI programs](docs/reference/batch-ai.md#site-settings) are mapped. Use
/// the same table on every scheduler.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct BatchAiConfig {
    /// The URL that clients use behind a proxy. Default: the URL of each request.
    pub public_url: Option<String>,
    /// The resource group of workspaces that were not created through the REST API. Default:
    /// `trainyard`.
    pub resource_group: String,
    /// Maps a file share or blob container, as `SHARE` or `ACCOUNT/SHARE`, to a directory on the
    /// nodes.
    pub shares: BTreeMap<String, String>,
    /// Maps an image to another image, or to `host` for no container.
    pub images: BTreeMap<String, String>,
    /// Maps a `vmSize` to a node class, or to `""` for any node. The key `*` matches all other
    /// sizes. A size without an entry must be the name or alias of a node class.
    pub sizes: BTreeMap<String, String>,
    /// Maps an `adminUserName` to an account on the nodes, or to `""` for their default. The key
    /// `*` matches all other names. A name without an entry is ignored if the nodes have no such
    /// account.
    pub users: BTreeMap<String, String>,
}

impl Default for BatchAiConfig {
    fn default() -> Self {
        Self {
            public_url: None,
            resource_group: "trainyard".to_owned(),
            shares: BTreeMap::new(),
            images: BTreeMap::new(),
            sizes: BTreeMap::new(),
            users: BTreeMap::new(),
        }
    }
}

impl BatchAiConfig {
    /// What a new workspace binds.
    pub fn bindings(&self) -> (Vec<StorageBinding>, Vec<ImageBinding>) {
        let shares = self.shares.iter().map(|(share, path)| StorageBinding {
            share: share.clone(),
            target: Some(storage_binding::Target::HostPath(path.clone())),
        });
        let images = self.images.iter().map(|(image, other)| ImageBinding {
            image: image.clone(),
            target: Some(match other.as_str() {
                HOST => image_binding::Target::Host(HostImage {}),
                other => image_binding::Target::OtherImage(other.to_owned()),
            }),
        });
        (shares.collect(), images.collect())
    }
}

/// Checks the table.
pub(super) fn check(
    file: Option<Spanned<BatchAiConfig>>,
    at: &dyn Fn(usize, String) -> ConfigError,
) -> Result<BatchAiConfig, ConfigError> {
    let Some(file) = file else {
        return Ok(BatchAiConfig::default());
    };
    let start = file.span().start;
    let config = file.into_inner();
    let (storage_bindings, image_bindings) = config.bindings();
    let workspace = Workspace {
        storage_bindings,
        image_bindings,
        ..Workspace::default()
    };
    if let Some(wrong) = validate::workspace(&workspace).into_iter().next() {
        let (list, names) = if wrong.field.starts_with("image") {
            ("images", config.images.keys())
        } else {
            ("shares", config.shares.keys())
        };
        let index = wrong.field.split(['[', ']']).nth(1);
        let index = index.and_then(|index| index.parse::<usize>().ok());
        let name = index.and_then(|index| names.into_iter().nth(index));
        let name = name.map_or("", String::as_str);
        let message = wrong.message;
        return Err(at(start, format!("batchai.{list}.{name:?}: {message}")));
    }
    let is_url = |url: &String| {
        let host = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"));
        host.is_some_and(|host| !host.is_empty() && !url.contains([' ', '{', '}', '?', '#']))
    };
    if !config.public_url.as_ref().is_none_or(is_url) {
        let text = "batchai.public_url: must be a URL such as https://batchai.example.org";
        return Err(at(start, text.to_owned()));
    }
    Ok(config)
}
