//! Removes the archives of `--context` that no job needs and that were last uploaded or reused more
//! than `context_keep_days` ago.
//!
//! It must never touch anything but `.trainyard/contexts/USER/SHA256.tar`. An agent removes each
//! archive as its user, and only if it is still old then, so an archive that a submission is
//! reusing stays.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};
use trainyard_core::StoragePlace;
use trainyard_core::clocks::DAY_S;
use trainyard_core::housekeeping::{CONTEXTS, archive_digest};
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{FileInfo, StorageExpire, StorageList};
use trainyard_shared::names::{check_user_id, last_segment};

use super::{FIRST, INTERVAL, scan};
use crate::agents::storage::{self, is_outage};
use crate::context::Context;
use crate::peers::clocks;

/// How long one operation may take.
const AGENT_WAIT: Duration = Duration::from_secs(120);
/// How long the list of needed archives is used.
const FRESH: Duration = Duration::from_secs(10);

/// Runs until the leadership is lost.
pub(in crate::leader::loops) async fn run(context: Arc<Context>) {
    let Some(days) = context.config.housekeeping.context_days else {
        return;
    };
    let mut pause = FIRST;
    loop {
        tokio::time::sleep(pause).await;
        let mut pass = Pass {
            context: &context,
            before_s: context.clock.now().seconds - i64::from(days) * DAY_S,
            needed: None,
        };
        pause = if pass.run().await {
            INTERVAL
        } else {
            (pause * 2).min(INTERVAL)
        };
    }
}

struct Pass<'a> {
    context: &'a Arc<Context>,
    before_s: i64,
    needed: Option<(tokio::time::Instant, BTreeSet<String>)>,
}

impl Pass<'_> {
    /// Returns whether every storage was reached.
    async fn run(&mut self) -> bool {
        let mut is_complete = true;
        for (workspace, storage) in self.storages() {
            let places = storage::places(self.context, &workspace, &storage, false);
            let places = places.unwrap_or_default();
            let Some(place) = places.first() else {
                is_complete = false;
                continue;
            };
            let name = format!("{workspace}/storages/{storage}");
            if let Err(error) = self.clean(&name, place).await {
                let error = error.message();
                tracing::info!(storage = name, error, "housekeeping skipped a storage");
                is_complete = false;
            }
        }
        is_complete
    }

    /// Workspace and name of every storage.
    fn storages(&self) -> Vec<(String, String)> {
        let state = self.context.state();
        let mut storages = Vec::new();
        for workspace in state.workspaces("", usize::MAX) {
            let servers = state.file_servers(&workspace.name, "", usize::MAX);
            let servers = servers.iter().map(|it| last_segment(&it.name));
            let shares = workspace
                .storage_bindings
                .iter()
                .map(|it| it.share.as_str());
            let names = shares.chain(servers);
            storages.extend(names.map(|it| (workspace.name.clone(), it.to_owned())));
        }
        storages
    }

    async fn clean(&mut self, storage: &str, place: &StoragePlace) -> Result<(), Status> {
        for user in self.users(place).await? {
            let directory = format!("{CONTEXTS}/{user}");
            let files = match self.call(place, &user, &directory, list()).await {
                Ok(files) => files,
                Err(error) if is_outage(&error) => return Err(error),
                // The user has no archives or no account here.
                Err(_) => continue,
            };
            for file in files {
                let is_old = archive_digest(&file.name).is_some()
                    && !file.is_directory
                    && file.link.is_none()
                    && file.modified_seconds < self.before_s;
                if !is_old || self.is_needed(&format!("{user}/{}", file.name)).await? {
                    continue;
                }
                let (path, bytes) = (format!("{directory}/{}", file.name), file.size_bytes);
                let before_seconds = self.before_s;
                let expire = Operation::Expire(StorageExpire { before_seconds });
                match self.call(place, &user, &path, expire).await {
                    Ok(_) => tracing::info!(storage, path, bytes, "housekeeping removed a context"),
                    Err(error) if is_outage(&error) => return Err(error),
                    Err(error) => {
                        let error = error.message();
                        tracing::info!(storage, path, error, "housekeeping kept a context");
                    }
                }
            }
        }
        Ok(())
    }

    /// The users who have a directory on the storage, or all users if the default account cannot
    /// list them.
    async fn users(&self, place: &StoragePlace) -> Result<Vec<String>, Status> {
        let mut users: Vec<String> = match self.call(place, "", CONTEXTS, list()).await {
            Ok(entries) => {
                let directories = entries
                    .into_iter()
                    .filter(|it| it.is_directory && it.link.is_none());
                directories.map(|it| it.name).collect()
            }
            Err(error) if error.code() == Code::NotFound => Vec::new(),
            Err(error) if is_outage(&error) => return Err(error),
            Err(_) => {
                let known = self.context.state().users("", usize::MAX);
                known
                    .iter()
                    .map(|it| last_segment(&it.name).to_owned())
                    .collect()
            }
        };
        users.retain(|user| check_user_id(user).is_ok());
        Ok(users)
    }

    /// Fails while the clock is not trusted.
    async fn is_needed(&mut self, archive: &str) -> Result<bool, Status> {
        if self
            .needed
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() > FRESH)
        {
            // The clock may have been corrected since the pass started.
            let days = self.context.config.housekeeping.context_days.unwrap_or(0);
            let limit_s = self.context.clock.now().seconds - i64::from(days) * DAY_S;
            if limit_s < self.before_s || !clocks::are_sure(self.context).await {
                return Err(Status::unavailable("the clock is not trusted"));
            }
            let before_s = self.before_s;
            let needed = scan(self.context, move |state| state.needed_contexts(before_s)).await;
            self.needed = needed.map(|it| (tokio::time::Instant::now(), it));
        }
        Ok(self
            .needed
            .as_ref()
            .is_none_or(|(_, it)| it.contains(archive)))
    }

    /// Performs one operation as this user. Returns the files that it lists.
    async fn call(
        &self,
        place: &StoragePlace,
        user: &str,
        path: &str,
        operation: Operation,
    ) -> Result<Vec<FileInfo>, Status> {
        let called = storage::call(self.context, place, user, path, operation, AGENT_WAIT);
        called.await.map(|(files, _)| files)
    }
}

fn list() -> Operation {
    Operation::List(StorageList { recursive: false })
}
