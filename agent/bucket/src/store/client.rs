//! Reaches S3 and Azure Blob Storage through OpenDAL.
//!
//! It calls OpenDAL's services directly, because `Operator` trims the spaces around a name.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use opendal_core::options::{CopyOptions, DeleteOptions, ListOptions, ReadOptions, WriteOptions};
use opendal_core::raw::oio::{self, CopyDyn, DeleteDyn, ListDyn, ReadDyn, WriteDyn};
use opendal_core::raw::{OpCopy, OpDelete, OpStat, OpWrite, Servicer};
use opendal_core::{Buffer, HttpTransporter, Metadata, OperationContext};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use super::address::{Address, Route, Service};
use super::azure::{COPY_STATUS, IS_DIRECTORY, MODIFIED, listed_value};
use super::errors::Rejection;
use super::keys::Alphabet;
use super::transport::{Transport, meaning, rejection_of};
use super::{Condition, Error, Listing, Object, Result, Store, Upload, Version};

const PAGE_NAMES: usize = 1000;
const PART_BYTES: u64 = 8 << 20;
/// S3 allows 10,000 parts.
const PARTS_MAX: u64 = 9_000;
/// How many parts are on their way at a time. They are in memory, so uploads share this number.
const PARALLEL_PARTS: usize = 8;
const COPY_PART_BYTES: usize = 1 << 30;
const THREADS_MAX: usize = 4;
/// The metadata that has [`Upload::id`].
const UPLOAD_ID: &str = "trainyard";

/// A connection to an object store.
pub struct Client {
    address: Address,
    alphabet: Alphabet,
    /// Whether a version has the time that was stored with the file, instead of that of its upload.
    /// The listings of S3 then have no times.
    reads_times: bool,
    runtime: Runtime,
    context: OperationContext,
    connection: Mutex<(Route, Servicer)>,
    has_succeeded: AtomicBool,
    refuses_conditional_put: AtomicBool,
    refuses_conditional_delete: AtomicBool,
    large_uploads: AtomicUsize,
}

/// A failure before it is interpreted.
enum Failure {
    Store(opendal_core::Error),
    Known(Error),
}

type Sent<T> = std::result::Result<T, Failure>;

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
    fn rejection(&self) -> Option<&Rejection> {
        match self {
            Failure::Store(error) => rejection_of(error),
            Failure::Known(_) => None,
        }
    }
}

fn tag(metadata: &Metadata) -> Option<Box<str>> {
    let tag = metadata.etag()?.trim_matches('"');
    (!tag.is_empty()).then(|| tag.into())
}

fn if_match(condition: &Condition) -> Option<String> {
    match condition {
        Condition::Tag(tag) => Some(format!("\"{tag}\"")),
        Condition::Any | Condition::Absent => None,
    }
}

fn user_value<'a>(metadata: &'a Metadata, name: &str) -> Option<&'a str> {
    metadata.user_metadata()?.get(name)
}

/// S3 objects have seconds with a fraction, and Azure's the form of RFC 3339.
fn parse_time(text: &str) -> Option<SystemTime> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return time.try_into().ok();
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let time = Timestamp::new(seconds.parse().ok()?, nanoseconds).ok()?;
    time.try_into().ok()
}

/// Leaves a condition out if the store has answered that it lacks them.
async fn conditionally<T>(
    is_refused: &AtomicBool,
    condition: &Condition,
    send: impl AsyncFn(&Condition) -> Sent<T>,
) -> Sent<T> {
    if *condition != Condition::Any && !is_refused.load(Ordering::Relaxed) {
        match send(condition).await {
            Err(failure) if failure.rejection().is_some_and(Rejection::is_unimplemented) => {
                is_refused.store(true, Ordering::Relaxed);
            }
            result => return result,
        }
    }
    send(&Condition::Any).await
}

impl Client {
    /// Sends no request. `reads_times`: files have the time that was stored with them, even if
    /// that costs a request for each.
    ///
    /// # Errors
    /// The address or a proxy variable is malformed.
    pub fn new(mut address: Address, reads_times: bool) -> io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(threads.min(THREADS_MAX));
        let transport = HttpTransporter::new(Transport::new(&address)?);
        let alphabet = match address.service {
            Service::S3 { .. } => Alphabet::S3,
            Service::Azure { .. } => Alphabet::Azure,
        };
        address.directory = alphabet.key(&address.directory);
        let route = address.first_route();
        let wrong = |error| io::Error::other(meaning(&error).to_string());
        let service = address.connect(&route).map_err(wrong)?;
        Ok(Self {
            alphabet,
            reads_times: reads_times || alphabet == Alphabet::Azure,
            address,
            runtime: runtime.enable_all().build()?,
            context: OperationContext::new().with_http_transport(transport),
            connection: Mutex::new((route, service)),
            has_succeeded: AtomicBool::new(false),
            refuses_conditional_put: AtomicBool::new(false),
            refuses_conditional_delete: AtomicBool::new(false),
            large_uploads: AtomicUsize::new(0),
        })
    }

    /// Checks the server, the keys and the bucket.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn check(&self) -> Result<()> {
        self.probe()
    }

    /// The name of the mount in the mount table.
    pub(crate) fn name(&self) -> String {
        let service = match self.alphabet {
            Alphabet::S3 => "s3",
            Alphabet::Azure => "azureblob",
        };
        format!(
            "{service}:{}{}",
            self.address.bucket, self.address.directory
        )
    }

    /// Another way to the bucket that a rejection suggests.
    fn other_route(&self, route: &Route, rejection: &Rejection) -> Option<Route> {
        let Service::S3 { has_provider, .. } = self.address.service else {
            return None;
        };
        let is_word = |text: &&String| {
            text.bytes()
                .all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        let region = rejection.region.as_ref().filter(is_word);
        if let Some(region) = region.filter(|region| !region.is_empty() && **region != route.region)
        {
            let region = region.clone();
            return Some(Route { region, ..*route });
        }
        let is_unproven = has_provider && !self.has_succeeded.load(Ordering::Relaxed);
        (is_unproven && !route.has_bucket_in_host && rejection.status < 500).then(|| Route {
            has_bucket_in_host: true,
            ..route.clone()
        })
    }

    fn send<T>(&self, request: impl AsyncFn(&Servicer) -> Sent<T>) -> Result<T> {
        let send = |service: &Servicer| self.runtime.block_on(request(service));
        let interpret = |failure| match failure {
            Failure::Store(error) => meaning(&error),
            Failure::Known(error) => error,
        };
        let (route, service) = self.connection.lock().clone();
        let mut result = send(&service);
        let rejection = result.as_ref().err().and_then(Failure::rejection);
        if let Some(other) = rejection.and_then(|rejection| self.other_route(&route, rejection))
            && let Ok(service) = self.address.connect(&other)
        {
            let second = send(&service);
            if second.is_ok() || other.region != route.region {
                (*self.connection.lock(), result) = ((other, service), second);
            }
        }
        self.has_succeeded
            .fetch_or(result.is_ok(), Ordering::Relaxed);
        result.map_err(interpret)
    }

    fn version(&self, metadata: &Metadata) -> Version {
        let own = user_value(metadata, MODIFIED).filter(|_| self.reads_times);
        let uploaded = metadata.last_modified().map(SystemTime::from);
        Version {
            size: metadata.content_length(),
            modified: own.and_then(parse_time).or(uploaded),
            tag: tag(metadata),
        }
    }

    /// `None`: a directory.
    fn listed_version(&self, entry: &oio::Entry) -> Option<Version> {
        let (found, mut version) = (entry.metadata(), self.version(entry.metadata()));
        if self.alphabet == Alphabet::Azure {
            let own = listed_value(found, MODIFIED).and_then(parse_time);
            version.modified = own.or(version.modified);
        } else if self.reads_times {
            version.modified = None;
        }
        let is_marker = version.size == 0 && listed_value(found, IS_DIRECTORY).is_some();
        (!entry.path().ends_with('/') && !is_marker).then_some(version)
    }

    fn directory_key(&self, directory: &str) -> String {
        format!("{}/", self.alphabet.key(directory))
    }

    async fn metadata(&self, service: &Servicer, key: &str) -> Sent<Metadata> {
        let found = service.stat_dyn(&self.context, key, OpStat::new()).await?;
        Ok(found.into_metadata())
    }

    fn writer(&self, service: &Servicer, key: &str, options: WriteOptions) -> Sent<oio::Writer> {
        let (options, _) = OpWrite::from_options(&service.capability_dyn(), options)?;
        Ok(service.write_dyn(&self.context, key, options)?)
    }

    fn write_options(&self, key: &str, upload: Upload<'_>, condition: &Condition) -> WriteOptions {
        let time = Timestamp::try_from(upload.modified).unwrap_or_default();
        let time = match self.alphabet {
            Alphabet::S3 => format!(
                "{}.{:09}",
                time.as_second(),
                time.subsec_nanosecond().max(0)
            ),
            Alphabet::Azure => time.to_string(),
        };
        let metadata = [(MODIFIED, time), (UPLOAD_ID, upload.id.to_owned())];
        let uploads = self.large_uploads.load(Ordering::Relaxed).max(1);
        WriteOptions {
            if_match: if_match(condition),
            if_not_exists: *condition == Condition::Absent,
            content_type: Some(
                mime_guess::from_path(key)
                    .first_or_octet_stream()
                    .to_string(),
            ),
            user_metadata: Some(
                metadata
                    .map(|(name, value)| (name.to_owned(), value))
                    .into(),
            ),
            concurrent: (PARALLEL_PARTS / uploads).max(2),
            ..WriteOptions::default()
        }
    }

    async fn remove(&self, service: &Servicer, key: &str, condition: &Condition) -> Sent<()> {
        let options = DeleteOptions {
            if_match: if_match(condition),
            ..DeleteOptions::default()
        };
        let options = OpDelete::from_options(&service.capability_dyn(), options)?;
        let mut deleter = service.delete_dyn(&self.context)?;
        deleter.delete_dyn(key, options).await?;
        Ok(deleter.close_dyn().await?)
    }

    /// Azure may go on copying after its response, and the source must stay until it has finished.
    async fn finish_copy(&self, service: &Servicer, key: &str, copy: Metadata) -> Sent<Metadata> {
        loop {
            let found = self.metadata(service, key).await?;
            match user_value(&found, COPY_STATUS) {
                Some("pending") => tokio::time::sleep(Duration::from_millis(500)).await,
                Some("success") => return Ok(found),
                // An upload has already replaced the copy.
                None => return Ok(copy),
                Some(_) => {
                    let message = "the store has not completed a copy".to_owned();
                    return Err(Failure::Known(Error::Temporary(message)));
                }
            }
        }
    }
}

async fn write_parts(writer: &mut oio::Writer, upload: Upload<'_>) -> Sent<Metadata> {
    let part_bytes = PART_BYTES.max(upload.size.div_ceil(PARTS_MAX));
    for offset in (0..upload.size).step_by(part_bytes as usize) {
        let mut part = vec![0; part_bytes.min(upload.size - offset) as usize];
        upload.file.read_exact_at(&mut part, offset)?;
        writer.write_dyn(Buffer::from(part)).await?;
    }
    Ok(writer.close_dyn().await?)
}

impl Store for Client {
    fn list(&self, directory: &str, limit: usize) -> Result<Listing> {
        let prefix = self.directory_key(directory);
        let options = ListOptions {
            limit: Some(limit.min(PAGE_NAMES)),
            ..ListOptions::default()
        };
        let listing = self.send(async |service| {
            let mut lister = service.list_dyn(&self.context, &prefix, options.clone().into())?;
            let mut listing = Listing::default();
            while !listing.is_partial
                && let Some(entry) = lister.next_dyn().await?
            {
                let path = entry.path();
                let name = path.strip_prefix(&prefix).unwrap_or(path);
                let name = self.alphabet.name(name.trim_end_matches('/'));
                listing.entries.push((name, self.listed_version(&entry)));
                listing.is_partial = listing.entries.len() >= limit;
            }
            Ok(listing)
        });
        let listing = match listing {
            // An empty prefix is a success.
            Err(Error::NotFound) => return Err(Error::NoBucket),
            listing => listing?,
        };
        if listing.entries.is_empty() {
            return Err(Error::NotFound);
        }
        Ok(listing)
    }

    fn stat(&self, key: &str) -> Result<Object> {
        let key = self.alphabet.key(key);
        let found = self.send(async |service| self.metadata(service, &key).await)?;
        if user_value(&found, IS_DIRECTORY).is_some() && found.content_length() == 0 {
            return Err(Error::NotFound);
        }
        Ok(Object {
            version: self.version(&found),
            upload_id: user_value(&found, UPLOAD_ID).map(str::to_owned),
        })
    }

    fn get(
        &self,
        key: &str,
        range: Range<u64>,
        of: Option<&Version>,
        to: &File,
    ) -> Result<Version> {
        let key = self.alphabet.key(key);
        let options = ReadOptions {
            if_match: of.and_then(|version| if_match(&version.condition())),
            ..ReadOptions::default()
        };
        self.send(async |service| {
            let (_, options, _) = options.clone().into();
            let reader = service.read_dyn(&self.context, &key, options)?;
            let (response, mut body) = reader.open_dyn(range.clone().into()).await?;
            let version = response.metadata().map(|found| self.version(found));
            // The store may have ignored the condition.
            let version = version.filter(|found| of.is_none_or(|of| of.matches(found)));
            let version = version.ok_or(Failure::Known(Error::Changed))?;
            let (mut offset, end) = (range.start, range.end.min(version.size));
            loop {
                let data = body.read_dyn().await?.to_bytes();
                let next = offset + data.len() as u64;
                if data.is_empty() && offset == end {
                    return Ok(version);
                }
                if data.is_empty() || next > end {
                    let message = "the store has sent another range than was requested";
                    return Err(Failure::Known(Error::Temporary(message.to_owned())));
                }
                to.write_all_at(&data, offset)?;
                offset = next;
            }
        })
    }

    fn put(&self, key: &str, upload: Upload<'_>, condition: &Condition) -> Result<Version> {
        let (key, is_large) = (self.alphabet.key(key), upload.size > PART_BYTES);
        let put = async |service: &Servicer, condition: &Condition| {
            let options = self.write_options(&key, upload, condition);
            let mut writer = self.writer(service, &key, options)?;
            let written = write_parts(&mut writer, upload).await;
            if written.is_err() {
                let _ = writer.abort_dyn().await;
            }
            written
        };
        let is_refused = &self.refuses_conditional_put;
        self.large_uploads
            .fetch_add(is_large.into(), Ordering::Relaxed);
        let stored = self.send(async |service| {
            conditionally(is_refused, condition, async |it| put(service, it).await).await
        });
        self.large_uploads
            .fetch_sub(is_large.into(), Ordering::Relaxed);
        Ok(Version {
            size: upload.size,
            modified: None,
            tag: tag(&stored?),
        })
    }

    fn copy(&self, from: &str, to: &str, size: Option<u64>) -> Result<Option<Box<str>>> {
        let (from, to) = (self.alphabet.key(from), self.alphabet.key(to));
        let is_s3 = self.alphabet == Alphabet::S3;
        let options = CopyOptions {
            chunk: is_s3.then_some(COPY_PART_BYTES),
            concurrent: PARALLEL_PARTS,
            // Only a copy in parts needs the exact size, for which OpenDAL then asks.
            source_content_length_hint: size.filter(|size| *size < COPY_PART_BYTES as u64),
            ..CopyOptions::default()
        };
        self.send(async |service| {
            let options = OpCopy::from_options(&service.capability_dyn(), options.clone())?;
            let mut copier = service.copy_dyn(&self.context, &from, &to, options)?;
            let copy = copier.close_dyn().await;
            if copy.is_err() {
                let _ = copier.abort_dyn().await;
            }
            if is_s3 {
                return Ok(tag(&copy?));
            }
            Ok(tag(&self.finish_copy(service, &to, copy?).await?))
        })
    }

    fn delete(&self, key: &str, condition: &Condition) -> Result<()> {
        let (key, is_refused) = (self.alphabet.key(key), &self.refuses_conditional_delete);
        self.send(async |service| {
            conditionally(is_refused, condition, async |it| {
                self.remove(service, &key, it).await
            })
            .await
        })
    }

    fn create_directory(&self, directory: &str) -> Result<()> {
        let mark = || HashMap::from([(IS_DIRECTORY.to_owned(), "true".to_owned())]);
        let options = WriteOptions {
            user_metadata: (self.alphabet == Alphabet::Azure).then(mark),
            ..WriteOptions::default()
        };
        self.send(async |service| {
            let key = self.directory_key(directory);
            self.writer(service, &key, options.clone())?
                .close_dyn()
                .await?;
            Ok(())
        })
    }

    fn delete_directory(&self, directory: &str) -> Result<()> {
        let key = self.directory_key(directory);
        self.send(async |service| self.remove(service, &key, &Condition::Any).await)
    }
}
