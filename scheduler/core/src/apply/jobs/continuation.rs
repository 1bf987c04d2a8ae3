//! Gives a new job the files and the place of an earlier one. Of the jobs that have the same files,
//! only the newest job or set can run, so no two write to them at once.

use std::collections::BTreeSet;

use trainyard_proto::v1::{IfExists, Job, JobArrayMember, JobContinuation};
use trainyard_shared::job::accessors::{array_number, has_ended};
use trainyard_shared::job::continuation::{output_segment, previous_node};
use trainyard_shared::job::{set, trial};
use trainyard_shared::names::JobName;

use crate::apply::context::{Context, parse};
use crate::apply::jobs::changes::does;
use crate::model::job::is_over;
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::model::output_reset;
use crate::rules::job_names::without_number;
use crate::rules::succession::Predecessor;
use crate::state::State;

pub(super) fn continues(job: &Job) -> bool {
    (job.spec.iter()).any(|spec| spec.if_exists() == IfExists::Continue)
}

impl State {
    /// The job that a new job continues. The leader has chosen its storage for the earlier job that
    /// `wanted.continuation` names.
    pub(super) fn earlier_job(&self, wanted: &Job) -> Result<Option<Job>, Refusal> {
        if !continues(wanted) {
            return Ok(None);
        }
        let earlier = match self.predecessor(&wanted.user, &wanted.name) {
            Some(Predecessor::Job(job)) if set::name(&job).is_none() => Some(*job),
            Some(_) => return Err(changed_meanwhile(wanted)),
            None => None,
        };
        check_same(wanted, earlier.as_ref().map(|job| &job.uid))?;
        if let Some(earlier) = &earlier {
            self.check_continuable(wanted, earlier)?;
        }
        Ok(earlier)
    }

    /// The jobs of the set that a new set continues.
    pub(super) fn earlier_set(&self, wanted: &Job) -> Result<Vec<Job>, Refusal> {
        let jobs = self.set_to_continue(&wanted.user, &wanted.name)?;
        let array = jobs.first().and_then(|job| job.array.as_ref());
        check_same(wanted, array.map(|array| &array.uid))?;
        for job in &jobs {
            self.check_continuable(wanted, job)?;
        }
        Ok(jobs)
    }

    pub(super) fn check_continuable(&self, wanted: &Job, earlier: &Job) -> Result<(), Refusal> {
        let name = &earlier.name;
        let text = if !is_over(earlier) {
            let mut open = self.open_jobs_of_set(earlier);
            let running = open.find(|job| !has_ended(job)).unwrap_or(earlier);
            format!(
                "{} {}, and two jobs cannot write to the same files; wait for it, cancel it, or pass --new",
                running.name,
                does(running.execution_state())
            )
        } else if let Some(later) = self.continued_by(earlier) {
            format!("{name} was continued by {later}, which has its files now; continue that job")
        } else {
            return Ok(());
        };
        Err(Refusal::precondition(&wanted.name, text))
    }

    /// The place in a sweep that a continuation of this job takes.
    pub(super) fn place_after(&self, earlier: &Job) -> Option<JobArrayMember> {
        let first = self.first_with_files(earlier);
        // Below level 22, a continuation stood outside the sweep.
        let member = [Some(earlier), first.as_deref()].into_iter().flatten();
        let (job, array) = (member.filter_map(|job| Some((job, job.array.as_ref()?)))).next()?;
        self.level.has(Feature::SUCCESSORS).then(|| JobArrayMember {
            number: array_number(job.number, array),
            ..array.clone()
        })
    }

    /// The name to which a continuation of this job or its set appends its number. It does not
    /// depend on the name by which the user has found that job.
    pub(super) fn name_after(&self, earlier: Option<&Job>) -> Result<Option<JobName>, Refusal> {
        let earlier = earlier.filter(|_| self.level.has(Feature::SUCCESSORS));
        let name = earlier.map(|job| match (set::name(job), self.place_after(job)) {
            (Some(set), _) => without_number(set, job),
            (None, Some(_)) => output_segment(job).rsplit_once('/').unwrap_or_default().0,
            (None, None) => without_number(&job.name, job),
        });
        name.map(parse).transpose()
    }

    /// Records that these jobs have been continued. Call this after the new jobs are inserted.
    pub(super) fn hand_over(&mut self, context: &mut Context, earlier: &[Job], later: &[String]) {
        if !self.level.has(Feature::SUCCESSORS) {
            return;
        }
        let mut names = BTreeSet::from_iter(earlier.iter().map(|job| job.name.clone()));
        let firsts = earlier.iter().filter_map(|job| self.first_with_files(job));
        let in_sweeps = firsts.filter(|job| job.array.is_some() && set::name(job).is_none());
        names.extend(
            in_sweeps
                .filter(|job| job.continued_by.is_empty())
                .map(|job| job.name.clone()),
        );
        for name in names {
            let successor = self
                .jobs
                .lean(&name)
                .and_then(|job| self.continued_by(&job));
            self.jobs.edit(&name, |job| {
                (job.continued_by, job.etag) = (successor.unwrap_or_default(), context.etag());
            });
        }
        for job in earlier {
            context.arrays.forget(self.array_of(&job.name));
            context.rewrites.add(job, true);
        }
        context.rewrites.writers.extend(later.iter().cloned());
    }
}

pub(super) fn check_same(wanted: &Job, earlier_uid: Option<&String>) -> Result<(), Refusal> {
    if earlier_uid == wanted.continuation.as_ref().map(|it| &it.uid) {
        return Ok(());
    }
    Err(changed_meanwhile(wanted))
}

pub(super) fn changed_meanwhile(wanted: &Job) -> Refusal {
    let text = format!(
        "another job named {} was created or deleted at the same time; check `trainyard job list`, and try again",
        wanted.name
    );
    Refusal::precondition(&wanted.name, text)
}

/// What a job takes over from this one.
pub(super) fn continuation_of(earlier: &Job) -> Box<JobContinuation> {
    let attempts = trial::without_stopped(&earlier.attempts);
    let node = previous_node(earlier, attempts);
    let (scratch_uid, scratch_attempt) = match &earlier.continuation {
        Some(first) => (first.scratch_uid.clone(), first.scratch_attempt),
        None => {
            // A later attempt on another node may have ended before it got the files.
            let last = attempts.iter().rfind(|attempt| {
                node.is_none_or(|node| attempt.nodes.first().is_some_and(|it| it.node == node))
            });
            let unused = earlier.attempts.last().map_or(1, |last| last.number + 1);
            (earlier.uid.clone(), last.map_or(unused, |last| last.number))
        }
    };
    Box::new(JobContinuation {
        job: earlier.name.clone(),
        uid: earlier.uid.clone(),
        path_segment: output_segment(earlier).to_owned(),
        scratch_uid,
        scratch_attempt,
        node: node.unwrap_or_default().to_owned(),
        follows_trial: output_reset::is_due(earlier),
    })
}
