//! Records what the agent keeps from job to job, and when each was last used: pulled images,
//! prepared images and caches. [`super::housekeeping`] removes only what has a record.

use std::fs;
use std::io;
use std::path::PathBuf;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::image::bare;
use super::runtime::Runtime;
use crate::isolation::container::Container;
use crate::os::clock;
use crate::os::file::{load_json, replace_json};

/// The directory of the records, below the runtime's state.
const RECORDS: &str = "pulled";

/// What a record describes. Of those that were last used together, the first kind is removed first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Kind {
    /// An image of podman or docker that was prepared for a user.
    Layer,
    /// The files of an image of apptainer or enroot, unpacked for a user.
    Unpacked,
    #[default]
    Pulled,
    Cache,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(default)]
    pub(super) kind: Kind,
    /// The name that the job gave.
    pub(super) image: String,
    /// The ID of the image that was pulled, or from which this was made.
    pub(super) id: String,
    /// The tag of a layer, or the name of a directory.
    #[serde(default)]
    pub(super) name: String,
    pub(super) used_s: u64,
    /// Orders the uses within a second.
    #[serde(default)]
    pub(super) used_ms: u64,
    /// Whether a container has ever started with it.
    #[serde(default)]
    pub(super) has_served: bool,
    /// The containers that were started with it.
    #[serde(default)]
    pub(super) containers: Vec<Container>,
}

impl Record {
    pub(super) fn pulled(image: &str, id: &str) -> Self {
        Self::of(Kind::Pulled, image, id, "")
    }

    pub(super) fn of(kind: Kind, image: &str, id: &str, name: &str) -> Self {
        Self {
            kind,
            image: image.to_owned(),
            id: id.to_owned(),
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// What a [`super::claims::Claim`] on it names.
    pub(super) fn key(&self) -> &str {
        match self.kind {
            Kind::Pulled => &self.id,
            _ => &self.name,
        }
    }
}

/// A file name for a text.
pub(super) fn hash(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()).as_ref())
}

impl Runtime {
    /// Another runtime's images have other paths, so their records are not found.
    fn path_of(&self, record: &Record) -> PathBuf {
        let key = match record.kind {
            Kind::Pulled => format!("{} {} {}", self.name(), record.image, record.id),
            Kind::Layer => format!("{} {}", self.name(), record.name),
            Kind::Unpacked | Kind::Cache => record.name.clone(),
        };
        self.state.join(RECORDS).join(hash(&key))
    }

    /// Creates or renews a record. `container` has just been started with what it describes.
    pub(super) fn record(&self, record: &Record, container: Option<Container>) -> io::Result<()> {
        let path = self.path_of(record);
        let known: Record = load_json(&path).unwrap_or_default();
        let mut containers = known.containers;
        containers.retain(Container::is_running);
        containers.extend(container);
        let used_ms = known.used_ms.max(clock::unix_ms());
        let record = Record {
            used_s: known.used_s.max(used_ms / 1_000),
            used_ms,
            has_served: known.has_served || container.is_some(),
            containers,
            ..record.clone()
        };
        fs::create_dir_all(self.state.join(RECORDS))?;
        replace_json(&path, &record)
    }

    /// Renews a record if it exists.
    pub(super) fn note_use(&self, record: &Record, container: Option<Container>) {
        if self.path_of(record).exists()
            && let Err(error) = self.record(record, container)
        {
            warn!(image = record.image, %error, "cannot record the use of an image");
        }
    }

    /// Whether the agent pulled the image with this ID under this name.
    pub(super) fn was_pulled(&self, image: &str, id: &str) -> bool {
        self.migrate(image);
        self.path_of(&Record::pulled(image, id)).exists()
    }

    /// Old data: before release 0.2.0, a name had one record.
    fn migrate(&self, image: &str) -> Option<Record> {
        let name = hash(&format!("{} {image}", self.name()));
        let path = self.state.join(RECORDS).join(name);
        let mut record: Record = load_json(&path)?;
        record.id = match bare(&record.id) {
            "" => image.to_owned(),
            id => id.to_owned(),
        };
        replace_json(&self.path_of(&record), &record).ok()?;
        let _ = fs::remove_file(path);
        Some(record)
    }

    pub(super) fn has_records(&self) -> bool {
        self.state.join(RECORDS).exists()
    }

    /// All records, the least recently used first.
    pub(super) fn records(&self) -> Vec<Record> {
        let entries = fs::read_dir(self.state.join(RECORDS)).into_iter().flatten();
        let paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        let records = paths.into_iter().filter_map(|path| {
            let record: Record = load_json(&path)?;
            if self.path_of(&record) == path {
                Some(record)
            } else {
                self.migrate(&record.image)
            }
        });
        let mut records: Vec<Record> = records.collect();
        records.sort_by_key(|record| (record.used_s, record.used_ms, record.kind));
        records
    }

    /// The record as it is now.
    pub(super) fn reload(&self, record: &Record) -> Option<Record> {
        load_json(&self.path_of(record))
    }

    pub(super) fn forget(&self, record: &Record) {
        let _ = fs::remove_file(self.path_of(record));
    }
}
