//! Where a store is, and how OpenDAL is set up for it.
//!
//! OpenDAL signs nothing, so it never uses the node's own cloud identity.

use std::sync::Arc;

use opendal_core::Builder;
use opendal_core::raw::Servicer;
use opendal_service_azblob::Azblob;
use opendal_service_s3::S3;

/// A prefix in a bucket, and the keys for it. Not `Debug`, because of the keys.
#[derive(Clone)]
pub struct Address {
    /// The protocol.
    pub service: Service,
    /// The URL of a store outside the public cloud.
    pub endpoint: Option<String>,
    /// The bucket or container.
    pub bucket: String,
    /// Empty, or `/` and a directory.
    pub directory: String,
}

/// A protocol and its settings. Without keys, requests are anonymous.
#[derive(Clone)]
pub enum Service {
    /// Amazon S3, or a store with its protocol.
    S3 {
        /// The first guess at the bucket's region.
        region: Option<String>,
        /// Whether the store may want the bucket in its host name.
        has_provider: bool,
        /// The access key's ID and its secret.
        keys: Option<(String, String)>,
    },
    /// Azure Blob Storage.
    Azure {
        /// The storage account.
        account: String,
        /// The account's key.
        key: Option<String>,
        /// A shared access signature, without `?`.
        sas_token: Option<String>,
    },
}

/// What S3's responses can correct.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) region: String,
    pub(super) has_bucket_in_host: bool,
}

impl Address {
    pub(super) fn first_route(&self) -> Route {
        let region = match &self.service {
            Service::S3 { region, .. } => region.as_deref(),
            Service::Azure { .. } => None,
        };
        let is_label =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        Route {
            region: region.unwrap_or("us-east-1").to_owned(),
            has_bucket_in_host: self.endpoint.is_none() && self.bucket.bytes().all(is_label),
        }
    }

    pub(super) fn url(&self, route: &Route) -> String {
        let region = &route.region;
        match (&self.endpoint, &self.service) {
            (Some(endpoint), _) => endpoint.clone(),
            (None, Service::Azure { account, .. }) => {
                format!("https://{account}.blob.core.windows.net")
            }
            _ if region.starts_with("cn-") => format!("https://s3.{region}.amazonaws.com.cn"),
            _ => format!("https://s3.{region}.amazonaws.com"),
        }
    }

    pub(super) fn connect(&self, route: &Route) -> opendal_core::Result<Servicer> {
        let url = self.url(route);
        match &self.service {
            Service::S3 { .. } => {
                // OpenDAL removes `//BUCKET.` from an endpoint, even if the host only starts like
                // the bucket. It compares with case, and then restores the lower case.
                let (scheme, rest) = url.split_once("//").unwrap_or_default();
                let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                let url = format!("{scheme}//{}{path}", host.to_uppercase());
                let mut s3 = S3::default().endpoint(&url).region(&route.region);
                s3 = s3.bucket(&self.bucket).root(&self.directory);
                s3 = s3.disable_config_load().disable_ec2_metadata();
                if route.has_bucket_in_host {
                    s3 = s3.enable_virtual_host_style();
                }
                // Every store has the first version.
                if self.endpoint.is_some() {
                    s3 = s3.disable_list_objects_v2();
                }
                Ok(Arc::new(s3.skip_signature().build()?))
            }
            Service::Azure { account, .. } => {
                let mut azure = Azblob::default().endpoint(&url).account_name(account);
                azure = azure.container(&self.bucket).root(&self.directory);
                Ok(Arc::new(azure.skip_signature().build()?))
            }
        }
    }
}
