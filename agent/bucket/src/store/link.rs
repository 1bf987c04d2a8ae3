//! One route to a bucket with its transport, and the failures of its requests.

use std::io;

use opendal_core::options::{DeleteOptions, WriteOptions};
use opendal_core::raw::oio::{self, DeleteDyn};
use opendal_core::raw::{OpDelete, OpStat, OpWrite, Servicer};
use opendal_core::{HttpTransporter, Metadata, OperationContext};

use super::address::{Address, Route};
use super::errors::{Error, Rejection};
use super::transport::{Transport, rejection_of};

/// How many parts are on their way at a time. They are in memory, so uploads share this number.
pub(super) const PARALLEL_PARTS: usize = 8;

#[derive(Clone)]
pub(super) struct Link {
    pub(super) route: Route,
    pub(super) service: Servicer,
    pub(super) context: OperationContext,
    pub(super) transport: Transport,
}

impl Link {
    pub(super) fn new(
        address: &Address,
        route: Route,
        transport: &Transport,
    ) -> opendal_core::Result<Self> {
        let transport = transport.in_region(&route.region);
        Ok(Self {
            service: address.connect(&route)?,
            route,
            context: context(&transport),
            transport,
        })
    }

    /// The same way, with other settings for its requests.
    pub(super) fn with(&self, change: impl FnOnce(&mut Transport)) -> Self {
        let mut link = self.clone();
        change(&mut link.transport);
        link.context = context(&link.transport);
        link
    }

    pub(super) async fn metadata(&self, key: &str) -> Sent<Metadata> {
        let found = self.service.stat_dyn(&self.context, key, OpStat::new());
        Ok(found.await?.into_metadata())
    }

    pub(super) async fn remove(&self, key: &str, if_match: Option<String>) -> Sent<()> {
        let options = DeleteOptions {
            if_match,
            ..DeleteOptions::default()
        };
        let options = OpDelete::from_options(&self.service.capability_dyn(), options)?;
        let mut deleter = self.service.delete_dyn(&self.context)?;
        deleter.delete_dyn(key, options).await?;
        Ok(deleter.close_dyn().await?)
    }

    pub(super) fn writer(&self, key: &str, options: WriteOptions) -> Sent<oio::Writer> {
        let (options, _) = OpWrite::from_options(&self.service.capability_dyn(), options)?;
        Ok(self.service.write_dyn(&self.context, key, options)?)
    }
}

fn context(transport: &Transport) -> OperationContext {
    OperationContext::new().with_http_transport(HttpTransporter::new(transport.clone()))
}

/// A failure before it is interpreted.
pub(super) enum Failure {
    Store(opendal_core::Error),
    Known(Error),
}

pub(super) type Sent<T> = std::result::Result<T, Failure>;

impl From<opendal_core::Error> for Failure {
    fn from(error: opendal_core::Error) -> Self {
        Failure::Store(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::Known(Error::Local(error))
    }
}

impl Failure {
    pub(super) fn rejection(&self) -> Option<&Rejection> {
        match self {
            Failure::Store(error) => rejection_of(error),
            Failure::Known(_) => None,
        }
    }
}

pub(super) fn tag(metadata: &Metadata) -> Option<Box<str>> {
    let tag = metadata.etag()?.trim_matches('"');
    (!tag.is_empty()).then(|| tag.into())
}

pub(super) fn user_value<'a>(metadata: &'a Metadata, name: &str) -> Option<&'a str> {
    metadata.user_metadata()?.get(name)
}
