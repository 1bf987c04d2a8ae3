//! What the removals of deleted jobs' files have in common: where a job's directory is, when the
//! job is gone, and which other job still needs its files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use trainyard_core::{State, StoragePlace};
use trainyard_proto::v1::{Job, SharedDirectory};
use trainyard_shared::job::accessors::all_parts;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::names::{ids, last_segment};

use super::logs::{RequestedFile, shared};
use crate::context::Context;

/// How long one node may take for one job. The agent notices hung storage much earlier.
pub(super) const NODE_WAIT: Duration = Duration::from_secs(3_600);
/// Time between two checks for jobs that are still stopping.
pub(super) const POLL: Duration = Duration::from_millis(250);
pub(super) const AT_ONCE: usize = 4;
pub(super) const MAX_REASONS: usize = 20;
/// Jobs that are read while the state is held.
const SLICE: usize = 256;

/// A job, and the part of its files that is to be removed.
pub(super) struct Doomed<T> {
    pub(super) job: String,
    pub(super) uid: String,
    pub(super) user: String,
    /// The path segment of its output directories.
    pub(super) segment: String,
    pub(super) files: T,
}

/// Why the output directories of a deleted job stay.
pub(super) enum Keeper {
    /// This job stays and has the same directories, because one continues the other.
    Shared(String),
    /// An unfinished job reads them. The text names it.
    Reader(String),
}

/// A job's own directory below one path prefix.
#[derive(PartialEq)]
pub(super) struct Located {
    /// The path below the directory of each place.
    pub(super) path: String,
    /// Each of the job's nodes may have its own directory at the storage's path.
    pub(super) places: Vec<StoragePlace>,
}

/// Finds the directory `segment` that contains the job's directory with this ID. It has no places
/// if no connected node can reach it.
pub(super) fn locate(
    job: &Job,
    (id, segment): (&str, &str),
    state: &State,
    context: &Context,
) -> Located {
    let wanted = RequestedFile::check(id, "", "-").ok();
    let found = wanted.and_then(|wanted| shared(job, &wanted, state, &context.clock.now()));
    let (directory, mut nodes) = found.unwrap_or_default();
    let top = directory.path.rsplit_once(&format!("/{segment}/"));
    let top = top.map_or("", |(top, _)| top).to_owned();
    // Other nodes do not know the job's variables, and would take them for empty.
    if top.replacen("$AZ_BATCHAI_MOUNT_ROOT", "", 1).contains('$') {
        nodes.clear();
    }
    // The agent opens the top of what it mounts.
    let path = match directory.remote {
        Some(_) => format!("{top}/{segment}"),
        None => segment.to_owned(),
    };
    let directory = SharedDirectory {
        path: top,
        ..directory
    };
    let own = nodes_of(job);
    nodes.sort_by_key(|(node, _)| !own.contains(node));
    let count = nodes.iter().filter(|(node, _)| own.contains(node)).count();
    nodes.truncate(count.max(1));
    let place = |(node, agent_address)| StoragePlace {
        node,
        agent_address,
        directory: directory.clone(),
    };
    let places = nodes.into_iter().map(place).collect();
    Located { path, places }
}

/// The nodes of all the job's attempts.
pub(super) fn nodes_of(job: &Job) -> BTreeSet<String> {
    let parts = job.attempts.iter().flat_map(all_parts);
    let nodes = parts.map(|part| part.node.clone());
    nodes.filter(|node| !node.is_empty()).collect()
}

/// The jobs for which `find` finds files. Call this before the jobs are deleted.
pub(super) async fn collect<T>(
    context: &Context,
    jobs: &[String],
    find: impl Fn(&Job, &State) -> Option<T>,
) -> Vec<Doomed<T>> {
    let mut found = Vec::new();
    for jobs in jobs.chunks(SLICE) {
        {
            let state = context.state();
            let jobs = jobs.iter().filter_map(|name| state.job(name));
            found.extend(jobs.filter_map(|job| {
                Some(Doomed {
                    files: find(&job, &state)?,
                    job: job.name.clone(),
                    uid: job.uid.clone(),
                    user: job.user.clone(),
                    segment: output_segment(&job).to_owned(),
                })
            }));
        }
        tokio::task::yield_now().await;
    }
    found
}

/// Takes out the jobs that no longer exist.
pub(super) async fn take_gone<T>(context: &Context, jobs: &mut Vec<Doomed<T>>) -> Vec<Doomed<T>> {
    let mut gone = Vec::new();
    for (index, doomed) in std::mem::take(jobs).into_iter().enumerate() {
        let exists = (context.state().job(&doomed.job)).is_some_and(|job| job.uid == doomed.uid);
        if exists { &mut *jobs } else { &mut gone }.push(doomed);
        if index % SLICE == 0 {
            tokio::task::yield_now().await;
        }
    }
    gone
}

/// For each job, why its output directories must stay. The jobs that are `leaving` do not count,
/// nor do those whose names lack the `suffix` of the job.
pub(super) async fn keepers<T>(
    context: &Arc<Context>,
    jobs: &[Doomed<T>],
    leaving: &BTreeSet<String>,
    suffix: impl Fn(&T) -> &str,
) -> Vec<Option<Keeper>> {
    if jobs.is_empty() {
        return Vec::new();
    }
    let uid_of = |doomed: &Doomed<T>| last_segment(&doomed.segment).to_owned();
    let uids: BTreeSet<String> = jobs.iter().map(uid_of).collect();
    let (state, owned, ignored) = (
        context.state().capture(),
        Arc::clone(context),
        leaving.clone(),
    );
    let readers = tokio::task::spawn_blocking(move || {
        let open = |sealed: &[u8]| Some(owned.secrets.open(sealed).ok()?.encode_to_vec());
        state.users_of_directories(&uids, &ignored, open)
    });
    let Ok(readers) = readers.await else {
        let unknown = |_| Some(Keeper::Reader("another job".to_owned()));
        return jobs.iter().map(unknown).collect();
    };
    let workspace = |job: &str| job.split('/').nth(1).map(str::to_owned);
    let mut staying = BTreeMap::new();
    let keeper = |doomed: &Doomed<T>| match readers.get(&uid_of(doomed)) {
        Some(reader) if workspace(reader) == workspace(&doomed.job) => {
            Some(Keeper::Reader(ids(reader)))
        }
        // The caller may have no role in that job's workspace.
        Some(_) => Some(Keeper::Reader("a job of another workspace".to_owned())),
        None => {
            let suffix = suffix(&doomed.files);
            let stays = |name: &str| name.ends_with(suffix) && !leaving.contains(name);
            let known = staying.entry((doomed.segment.clone(), suffix.to_owned()));
            let other =
                known.or_insert_with(|| context.state().last_with_files(&doomed.segment, stays));
            other.clone().map(Keeper::Shared)
        }
    };
    jobs.iter().map(keeper).collect()
}
