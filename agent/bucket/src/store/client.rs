//! Reaches S3 and Azure Blob Storage through OpenDAL.
//!
//! It calls OpenDAL's services directly, because `Operator` trims the spaces around a name.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::SystemTime;

use http::Request;
use jiff::Timestamp;
use opendal_core::options::{ListOptions, ReadOptions, WriteOptions};
use opendal_core::raw::oio::{self, ListDyn, ReadDyn, WriteDyn};
use opendal_core::{Buffer, HttpTransport, Metadata};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use super::address::{Address, Route, Service};
use super::azure::{IS_DIRECTORY, MODIFIED, listed_value};
use super::errors::Rejection;
use super::keys::Alphabet;
use super::link::{Failure, Link, PARALLEL_PARTS, Sent, tag, user_value};
use super::transport::{Transport, meaning, rejection_of};
use super::unfinished::Unfinished;
use super::{Condition, Error, Listing, Object, Result, Store, Upload, Version, copying};

const PAGE_NAMES: usize = 1000;
const PART_BYTES: u64 = 8 << 20;
/// S3 allows 10,000 parts.
const PARTS_MAX: u64 = 9_000;
const THREADS_MAX: usize = 4;
/// The metadata that has [`Upload::id`].
const UPLOAD_ID: &str = "trainyard";
/// An empty prefix. Listing it checks the server, the keys and the bucket at little cost.
const PROBE: &str = ".trainyard-probe";

/// A connection to an object store.
pub struct Client {
    address: Address,
    alphabet: Alphabet,
    /// Whether a version has the time that was stored with the file, instead of that of its upload.
    /// The listings of S3 then have no times.
    reads_times: bool,
    runtime: Runtime,
    link: Mutex<Link>,
    has_succeeded: AtomicBool,
    refuses_conditional_put: AtomicBool,
    refuses_conditional_delete: AtomicBool,
    /// Whether the store compares an ETag together with its quotes, as some versions of Ceph do.
    needs_bare_tags: AtomicBool,
    refuses_copy_in_parts: AtomicBool,
    large_uploads: AtomicUsize,
}

fn if_match(condition: &Condition, is_bare: bool) -> Option<String> {
    match condition {
        Condition::Tag(tag) if is_bare => Some(tag.to_string()),
        Condition::Tag(tag) => Some(format!("\"{tag}\"")),
        Condition::Any | Condition::Absent => None,
    }
}

fn is_marker(metadata: &Metadata) -> bool {
    user_value(metadata, IS_DIRECTORY).is_some() && metadata.content_length() == 0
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
    /// that costs a request for each. `uploads`: the directory in which the node records its
    /// unfinished uploads to this address.
    ///
    /// # Errors
    /// The address or a proxy variable is malformed.
    pub fn new(mut address: Address, reads_times: bool, uploads: PathBuf) -> io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(threads.min(THREADS_MAX));
        let transport = Transport::new(&address.service, Unfinished::new(uploads))?;
        let alphabet = match address.service {
            Service::S3 { .. } => Alphabet::S3,
            Service::Azure { .. } => Alphabet::Azure,
        };
        address.directory = alphabet.key(&address.directory);
        let wrong = |error| io::Error::other(meaning(&error).to_string());
        let link = Link::new(&address, address.first_route(), &transport).map_err(wrong)?;
        Ok(Self {
            alphabet,
            reads_times: reads_times || alphabet == Alphabet::Azure,
            address,
            runtime: runtime.enable_all().build()?,
            link: Mutex::new(link),
            has_succeeded: AtomicBool::new(false),
            refuses_conditional_put: AtomicBool::new(false),
            refuses_conditional_delete: AtomicBool::new(false),
            needs_bare_tags: AtomicBool::new(false),
            refuses_copy_in_parts: AtomicBool::new(false),
            large_uploads: AtomicUsize::new(0),
        })
    }

    /// Checks the server, the keys and the bucket.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn check(&self) -> Result<()> {
        match self.probe() {
            Err(error @ Error::Denied(_)) => std::thread::sleep(error.patience()),
            result => return result,
        }
        self.probe()
    }

    /// Aborts the uploads that processes of this node have left unfinished.
    ///
    /// # Errors
    /// The store does not respond.
    pub fn clean_up(&self) -> Result<()> {
        self.abort_abandoned()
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

    fn send<T>(&self, request: impl AsyncFn(&Link) -> Sent<T>) -> Result<T> {
        let send = |link: &Link| self.runtime.block_on(request(link));
        let interpret = |failure| match failure {
            Failure::Store(error) => meaning(&error),
            Failure::Known(error) => error,
        };
        let link = self.link.lock().clone();
        let mut result = send(&link);
        let rejection = result.as_ref().err().and_then(Failure::rejection);
        if let Some(route) = rejection.and_then(|it| self.other_route(&link.route, it))
            && let Ok(other) = Link::new(&self.address, route, &link.transport)
        {
            let second = send(&other);
            if second.is_ok() || other.route.region != link.route.region {
                (*self.link.lock(), result) = (other, second);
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

    fn write_options(&self, key: &str, upload: Upload<'_>) -> WriteOptions {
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

    async fn read_listing(
        &self,
        link: &Link,
        directory: &str,
        start: &str,
        limit: usize,
    ) -> Sent<Listing> {
        // The end of a name can have another form in the key of a longer one.
        let start = start.trim_end_matches(|last: char| !last.is_alphanumeric());
        let prefix = self.directory_key(directory);
        let wanted = match start {
            "" => prefix.clone(),
            start => prefix.trim_start_matches('/').to_owned() + &self.alphabet.key(start),
        };
        let options = ListOptions {
            limit: Some(limit.min(PAGE_NAMES)),
            ..ListOptions::default()
        };
        let mut lister = link
            .service
            .list_dyn(&link.context, &wanted, options.into())?;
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
    }

    fn upload(
        &self,
        key: &str,
        upload: Upload<'_>,
        condition: &Condition,
        is_bare: bool,
    ) -> Result<Metadata> {
        let put = async |link: &Link, condition: &Condition| {
            let options = WriteOptions {
                if_match: if_match(condition, is_bare),
                if_not_exists: *condition == Condition::Absent,
                ..self.write_options(key, upload)
            };
            let mut writer = link.writer(key, options)?;
            let written = write_parts(&mut writer, upload).await;
            if written.is_err() {
                let _ = writer.abort_dyn().await;
            }
            written
        };
        let is_refused = &self.refuses_conditional_put;
        self.send(async |link| {
            conditionally(is_refused, condition, async |it| put(link, it).await).await
        })
    }

    /// Whether the object has the ETag that a condition names.
    fn holds(&self, key: &str, condition: &Condition) -> bool {
        let Condition::Tag(wanted) = condition else {
            return false;
        };
        let found = self.send(async |link| link.metadata(key).await);
        found.is_ok_and(|found| tag(&found).as_ref() == Some(wanted))
    }
}

/// An empty prefix is a success, so only the bucket can be missing.
fn missing_bucket(error: Error) -> Error {
    match error {
        Error::NotFound => Error::NoBucket,
        error => error,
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
    fn list(&self, directory: &str, start: &str, limit: usize) -> Result<Listing> {
        let listing =
            self.send(async |link| self.read_listing(link, directory, start, limit).await);
        let listing = listing.map_err(missing_bucket)?;
        if listing.entries.is_empty() {
            return Err(Error::NotFound);
        }
        Ok(listing)
    }

    fn stat(&self, key: &str) -> Result<Object> {
        let key = self.alphabet.key(key);
        let found = self.send(async |link| link.metadata(&key).await)?;
        if is_marker(&found) {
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
            if_match: of.and_then(|version| if_match(&version.condition(), false)),
            ..ReadOptions::default()
        };
        self.send(async |link| {
            let (_, options, _) = options.clone().into();
            let reader = link.service.read_dyn(&link.context, &key, options)?;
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
                to.write_all_at(&data, offset - range.start)?;
                offset = next;
            }
        })
    }

    fn put(&self, key: &str, upload: Upload<'_>, condition: &Condition) -> Result<Version> {
        let (key, is_large) = (self.alphabet.key(key), upload.size > PART_BYTES);
        self.large_uploads
            .fetch_add(is_large.into(), Ordering::Relaxed);
        let is_bare = self.needs_bare_tags.load(Ordering::Relaxed);
        let mut stored = self.upload(&key, upload, condition, is_bare);
        if matches!(stored, Err(Error::Changed)) && !is_bare && self.holds(&key, condition) {
            let second = self.upload(&key, upload, condition, true);
            if second.is_ok() {
                self.needs_bare_tags.store(true, Ordering::Relaxed);
                stored = second;
            }
        }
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
        let copy = self.send(async |link| match self.alphabet {
            Alphabet::S3 => {
                copying::on_s3(link, &from, &to, size, &self.refuses_copy_in_parts).await
            }
            Alphabet::Azure => copying::on_azure(link, &from, &to).await,
        });
        Ok(tag(&copy?))
    }

    fn delete(&self, key: &str, condition: &Condition) -> Result<()> {
        let (key, is_refused) = (self.alphabet.key(key), &self.refuses_conditional_delete);
        self.send(async |link| {
            conditionally(is_refused, condition, async |it| {
                let is_bare = self.needs_bare_tags.load(Ordering::Relaxed);
                link.remove(&key, if_match(it, is_bare)).await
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
        self.send(async |link| {
            let key = self.directory_key(directory);
            link.writer(&key, options.clone())?.close_dyn().await?;
            Ok(())
        })
    }

    fn delete_directory(&self, directory: &str) -> Result<()> {
        let key = self.directory_key(directory);
        self.send(async |link| match link.remove(&key, None).await {
            // Azure's answer with a hierarchical namespace.
            Err(failure)
                if failure
                    .rejection()
                    .is_some_and(|it| it.code == "InvalidUri") =>
            {
                Ok(())
            }
            result => result,
        })
        .or_else(|error| {
            if matches!(error, Error::NotFound) {
                Ok(())
            } else {
                Err(error)
            }
        })?;
        if self.alphabet == Alphabet::S3 {
            return Ok(());
        }
        // There, and with blobfuse, a directory is a blob without the slash.
        let key = self.alphabet.key(directory);
        self.send(async |link| {
            if is_marker(&link.metadata(&key).await?) {
                link.remove(&key, None).await?;
            }
            Ok(())
        })
    }

    fn probe(&self) -> Result<()> {
        let listing = self.send(async |link| {
            let link = link.with(|transport| transport.repeats = false);
            self.read_listing(&link, PROBE, "", 1).await
        });
        listing.map(drop).map_err(missing_bucket)
    }

    fn abort_abandoned(&self) -> Result<()> {
        let unfinished = self.link.lock().transport.unfinished.clone();
        for (record, url) in unfinished.abandoned() {
            // It also finds the bucket's region.
            self.probe()?;
            let aborted = self.send(async |link| {
                let request = Request::delete(&url).body(Buffer::new());
                let link = link.with(|transport| transport.repeats = false);
                match link
                    .transport
                    .fetch(request.map_err(io::Error::other)?)
                    .await
                {
                    Err(error) if rejection_of(&error).is_some_and(|it| it.status == 404) => Ok(()),
                    result => Ok(result.map(drop)?),
                }
            });
            match aborted {
                Ok(()) => drop(std::fs::remove_file(record)),
                Err(error @ Error::Temporary(_)) => return Err(error),
                // The keys of another binding may be allowed to.
                Err(_) => {}
            }
        }
        Ok(())
    }
}
