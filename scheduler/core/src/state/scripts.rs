//! Keeps the sealed script, environment and encrypted variables of a job that did not succeed, so
//! that the job can be retried.
//!
//! They are deleted after [`KEPT_DAYS`], or earlier, oldest first, when all of them take more than
//! [`MAX_BYTES`]. The secrets of every other job are deleted as soon as it is over.

use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job};

use crate::model::job::{end_key, has_secrets, is_batch_job, is_over};
use crate::model::levels::Feature;
use crate::model::{sealed_parts, time};
use crate::state::State;

/// Days for which a script is kept after its job has ended.
pub const KEPT_DAYS: i64 = 7;
/// Bytes of all kept scripts and environments. The jobs of an array share theirs.
const MAX_BYTES: usize = 64 << 20;

impl State {
    /// Deletes or keeps the secrets of a finished job.
    pub(super) fn settle_secrets(&mut self, name: &Arc<str>, job: &Job) {
        // A job's other secrets are sealed together with its script, and must not outlive it.
        let is_kept = self.level.has(Feature::SLURM_RETRIES)
            && job.execution_state() == ExecutionState::Failed
            && (is_batch_job(job) || job.spec.iter().any(|spec| spec.inherit_environment))
            && !job.spec.as_ref().is_some_and(has_secrets);
        let is_kept = is_kept || self.keep_only_variables(name, job).is_some();
        match self.secrets.get(&**name).filter(|_| is_kept) {
            Some(sealed) => (self.indexes.scripts).insert(end_key(job), name, sealed),
            None => drop(self.secrets.remove(&**name)),
        }
    }

    /// Reduces the sealed values of a failed job to its encrypted variables, if it has any.
    fn keep_only_variables(&mut self, name: &str, job: &Job) -> Option<()> {
        let is_wanted = self.level.has(Feature::ENCRYPTED_VARIABLES)
            && job.execution_state() == ExecutionState::Failed;
        let (others, variables) =
            sealed_parts::split(self.secrets.get(name).filter(|_| is_wanted)?)?;
        if !others.is_empty() {
            let kept = sealed_parts::join(&[], variables);
            // The jobs of an array continue to share theirs.
            let sibling = self.indexes.scripts.sibling(&end_key(job));
            let shared = sibling.and_then(|sibling| self.secrets.get(&**sibling));
            let shared = shared.filter(|shared| ***shared == *kept).cloned();
            self.keep_secrets(name, &shared.unwrap_or_else(|| kept.into()));
        }
        Some(())
    }

    /// Builds the index after a snapshot was read.
    pub(super) fn index_scripts(&mut self) {
        let sealed = self.secrets.iter();
        for (name, sealed) in sealed.filter(|(name, _)| self.jobs.model(name).is_none()) {
            let job = self.jobs.lean(name).filter(|job| is_over(job));
            if let Some((job, name)) = job.zip(self.jobs.key(name)) {
                (self.indexes.scripts).insert(end_key(&job), &name, sealed);
            }
        }
    }

    /// Whether a job that ended before this time still has its script.
    pub fn has_scripts_before(&self, before: &Timestamp) -> bool {
        let oldest = self.indexes.scripts.oldest();
        oldest.is_some_and(|(seconds, nanos, ..)| (seconds, nanos) < time::key(before))
    }

    /// Deletes the scripts of the jobs that ended before this time.
    pub(crate) fn drop_scripts(&mut self, before: &Timestamp) {
        self.drop_scripts_while(|state| state.has_scripts_before(before));
    }

    /// Deletes the oldest scripts until the others are within the limit.
    pub(crate) fn limit_scripts(&mut self) {
        self.drop_scripts_while(|state| state.indexes.scripts.bytes > MAX_BYTES);
    }

    fn drop_scripts_while(&mut self, is_due: impl Fn(&Self) -> bool) {
        while let Some(oldest) = self.indexes.scripts.oldest().filter(|_| is_due(self)) {
            if let Some(name) = self.indexes.scripts.remove(&oldest) {
                self.secrets.remove(&*name);
            }
        }
    }
}
