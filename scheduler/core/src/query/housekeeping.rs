//! What housekeeping must keep: the images, context archives and directories that jobs need.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Unbounded;

use prost::Message;
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::inputs;
pub use trainyard_shared::job::storage::CONTEXTS;

use crate::model::job::workspace_of;
use crate::rules::resolve;
use crate::state::State;
use crate::state::jobs::Scan;
use crate::state::nodes::is_live;

/// The SHA-256 in the name of a context archive; `None` for any other name.
pub fn archive_digest(name: &str) -> Option<&str> {
    let digest = name.strip_suffix(".tar")?;
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    (digest.len() == 64 && digest.bytes().all(is_digit)).then_some(digest)
}

/// Old data: the archives that the preparation of a job reads, as `USER/SHA256.tar`.
fn archives(job: &Job) -> impl Iterator<Item = &str> {
    let preparation = job.spec.iter().flat_map(|it| &it.job_preparation);
    let mentions = preparation.flat_map(|it| it.command_line.split(CONTEXTS).skip(1));
    mentions.filter_map(|rest| {
        let rest = rest.strip_prefix('/')?;
        let path = rest.get(..rest.find('/')? + 1 + 64 + ".tar".len())?;
        archive_digest(path.split_once('/')?.1).map(|_| path)
    })
}

impl State {
    /// The context archives to keep, as `USER/SHA256.tar`: those of all jobs, except jobs that
    /// succeeded before this time. Failed jobs count because they can be retried. All workspaces
    /// count because they can bind the same directory. Works on a [`State::capture`].
    pub fn needed_contexts(&self, before_s: i64) -> BTreeSet<String> {
        let mut needed = BTreeSet::new();
        for (name, slot) in self.jobs.by_name(Unbounded, Unbounded, Scan::default()) {
            let Some(job) = slot.job(name) else { continue };
            let end = job.execution_state_transition_time;
            if slot.state() != ExecutionState::Succeeded
                || end.is_none_or(|end| end.seconds >= before_s)
            {
                needed.extend(archives(&job).map(str::to_owned));
                let context = job.spec.iter().flat_map(|spec| &spec.context);
                needed
                    .extend(context.map(|context| format!("{}/{}.tar", job.user, context.sha256)));
            }
        }
        needed
    }

    /// For each of these UUIDs of jobs, an unfinished job that names a path in its directory, or
    /// has it as an input. Works on a [`State::capture`]. `open` decrypts a job's sealed values,
    /// which hold its script.
    pub fn users_of_directories(
        &self,
        uids: &BTreeSet<String>,
        ignored: &BTreeSet<String>,
        open: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> BTreeMap<String, String> {
        let (mut users, mut seen_inputs) = (BTreeMap::new(), BTreeSet::new());
        for (name, slot) in self.jobs.by_name(Unbounded, Unbounded, Scan::OPEN) {
            let job = slot.job(name).filter(|job| !ignored.contains(&job.name));
            let job = job.map(|job| slot.complete(job));
            let Some((job, spec)) = job.as_ref().and_then(|job| Some((job, job.spec.as_ref()?)))
            else {
                continue;
            };
            let mut encoded = spec.encode_to_vec();
            for input in &job.inputs {
                // The jobs of an array have the same inputs, and each input may be a large array.
                if seen_inputs.insert(input.uid.clone()) {
                    for output in inputs::outputs(input) {
                        encoded.extend(output.path_segment.bytes());
                    }
                }
            }
            encoded.extend(
                self.sealed_secrets(&job.name)
                    .and_then(&open)
                    .unwrap_or_default(),
            );
            let parts = encoded.split(|byte| *byte == b'/').skip(1);
            let parts = parts.filter_map(|part| str::from_utf8(part.get(..job.uid.len())?).ok());
            for uid in parts.filter(|part| *part != job.uid && uids.contains(*part)) {
                users
                    .entry(uid.to_owned())
                    .or_insert_with(|| name.to_string());
            }
        }
        users
    }

    /// The images of all unfinished jobs. Works on a [`State::capture`].
    pub fn needed_images(&self) -> BTreeSet<String> {
        let jobs = self.jobs.by_name(Unbounded, Unbounded, Scan::OPEN);
        jobs.filter_map(|(name, slot)| {
            let workspace = self.workspaces.get(workspace_of(name))?;
            resolve::image(workspace, slot.job(name)?.spec.as_ref()?)
        })
        .collect()
    }

    /// The connected nodes that remove unused images: name, address of the agent, and session
    /// epoch.
    pub fn image_removers(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        let nodes = self
            .nodes
            .values()
            .filter(|node| is_live(node) && node.inventory.iter().any(|it| it.image_keep_days > 0));
        nodes.map(|it| {
            (
                it.name.as_str(),
                it.agent_address.as_str(),
                it.session_epoch,
            )
        })
    }
}
