//! The witness's checks of short jobs and trials.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_core::State;
use trainyard_proto::v1::{Assignment, AttemptPhase, Job};

/// What the attempts of jobs have written to a storage that all hosts share.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// By UUID: the attempts whose output is there.
    output: BTreeMap<String, BTreeSet<u32>>,
    /// By cluster and user: the job that last ran out of turn.
    out_of_turn: BTreeMap<(String, String), String>,
}

impl Trials {
    /// A host starts a task. Returns what is wrong with that.
    pub(crate) fn launched(&mut self, assignment: &Assignment) -> Option<String> {
        let output = self.output.entry(assignment.uid.clone()).or_default();
        output.insert(assignment.attempt);
        (assignment.follows_trial && output.contains(&1))
            .then(|| format!("{} starts on the output of its trial", assignment.job))
    }

    /// A host removes the output of a job. Returns what is wrong with that.
    pub(crate) fn removed(&mut self, assignment: &Assignment) -> Option<String> {
        let output = self.output.remove(&assignment.uid)?;
        let later = output.into_iter().find(|attempt| *attempt > 1)?;
        Some(format!(
            "{} has lost the output of attempt {later}",
            assignment.job
        ))
    }

    /// A job has one trial at most, and a user one job out of turn in each cluster.
    pub(crate) fn judge(&mut self, state: &State, job: &Job) -> Option<String> {
        let is_out_of_turn = |job: &Job| {
            let last = job.attempts.last();
            last.is_some_and(|last| last.out_of_turn && last.phase() != AttemptPhase::Ended)
        };
        let last = job.attempts.last()?;
        if last.trial_seconds > 0 && last.number > 1 {
            return Some(format!("{} has a second trial", job.name));
        }
        let key = |job: &Job| Some((job.spec.as_ref()?.cluster.clone()?.id, job.user.clone()));
        let own = key(job).filter(|_| is_out_of_turn(job))?;
        let other = self.out_of_turn.insert(own.clone(), job.name.clone())?;
        let other = state.job(&other).filter(|other| other.name != job.name)?;
        (is_out_of_turn(&other) && key(&other) == Some(own))
            .then(|| format!("{} and {} both run out of turn", job.name, other.name))
    }
}
