//! The `~/.cache` of containers, which lasts from job to job.
//!
//! A cache holds tokens and code, so there is one for each user, workspace and image repository.
//! Jobs of several users can share an account, so only root can reach a cache on the host. It is
//! mounted in the job's own home directory, where it hides nothing of the image.

use std::fs;
use std::io;

use super::claims::Claim;
use super::command::{give, make_private};
use super::image::repository;
use super::records::{Kind, Record, hash};
use super::runtime::{ContainerSpec, Runtime};

/// The record of the container's cache, if it has one.
pub(super) fn record_of(wanted: &ContainerSpec) -> Option<Record> {
    let (user, uid) = (&wanted.cache.as_ref()?.user, wanted.user.uid);
    let (workspace, repository) = (&wanted.access.workspace, repository(&wanted.image));
    let name = hash(&format!("{user:?} {uid} {workspace} {repository}"));
    Some(Record::of(Kind::Cache, &repository, "", &name))
}

impl Runtime {
    /// Creates the container's cache unless it exists.
    pub(super) async fn open_cache(&self, wanted: &ContainerSpec) -> io::Result<Option<Claim>> {
        let Some(record) = record_of(wanted) else {
            return Ok(None);
        };
        let claim = Claim::take(self, record.key()).await;
        self.record(&record, None)?;
        let directory = self.directory_of(&record);
        make_private(directory.parent().unwrap_or(&directory))?;
        fs::create_dir_all(&directory)?;
        give(&directory, &wanted.user)?;
        Ok(Some(claim))
    }
}
