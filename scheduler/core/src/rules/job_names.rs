//! Which job a short name refers to, if the name has been used more than once.
//!
//! A job with `ifExists` whose name is taken is stored as `NAME-{number}`. Resource names always
//! refer to one record. Only short names go through this rule, and only for their own user.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};

use trainyard_proto::v1::{IfExists, Job, JobSpec};
use trainyard_shared::job::accessors::{array_name, array_number};
use trainyard_shared::job::continuation::{files_uid, output_segment};

use crate::state::State;

/// The first job number. Training frameworks derive a port from the last four digits, which gives
/// privileged ports for shorter numbers.
pub(crate) const FIRST_NUMBER: u32 = 10_000;

/// Whether the job gets a number if its name is taken.
pub(crate) fn reuses_name(spec: &JobSpec) -> bool {
    spec.if_exists() != IfExists::Unspecified
}

/// The number of the job, or of its array.
fn number_of(job: &Job) -> u32 {
    (job.array.as_ref()).map_or(job.number, |array| array_number(job.number, array))
}

/// The resource name that the user asked for. `name` is that of the job, or of its array.
pub(crate) fn without_number<'a>(name: &'a str, job: &Job) -> &'a str {
    let plain = name.strip_suffix(&format!("-{}", number_of(job)));
    let plain = plain.filter(|_| job.spec.as_ref().is_some_and(reuses_name));
    plain.unwrap_or(name)
}

impl State {
    /// Whether a job or an array has this name, or has had it before it got its number.
    pub(crate) fn is_name_taken(&self, name: &str) -> bool {
        let (from, to) = (format!("{name}-0"), format!("{name}-:"));
        let mut numbered = self.jobs.range(Included(&from), Excluded(&to));
        self.jobs.contains(name) || numbered.next().is_some()
    }

    /// The job with this resource name, or else one job of the array with that name.
    pub(crate) fn job_or_member(&self, name: &str) -> Option<Cow<'_, Job>> {
        self.jobs.lean(name).or_else(|| {
            let (from, to) = (format!("{name}-0"), format!("{name}-:"));
            let names = self.jobs.range(Included(&from), Excluded(&to));
            let indexed = names.filter(|member| array_name(member) == Some(name));
            let mut jobs = indexed.filter_map(|member| self.jobs.lean(member));
            jobs.find(|job| job.array.is_some())
        })
    }

    /// The resource name of the user's newest job or array that was submitted as `name`. If `name`
    /// ends with the number of a job that has none in its name, it refers to that job.
    pub(crate) fn name_meant(&self, user: &str, name: &str) -> Option<String> {
        let exact = self.job_or_member(name);
        let is_free = exact.is_none();
        let own = exact.filter(|job| job.user == user);
        let own = own.map(|job| (job.sequence, name.to_owned()));
        let newest = own
            .into_iter()
            .chain(self.newest_numbered(user, name))
            .max();
        newest.map(|(_, name)| name).or_else(|| {
            let (plain, number) = name.rsplit_once('-').filter(|_| is_free)?;
            let number = number
                .parse::<u32>()
                .ok()
                .filter(|number| *number >= FIRST_NUMBER)?;
            (number_of(&*self.job_or_member(plain)?) == number).then(|| plain.to_owned())
        })
    }

    /// The job that `ifExists: continue` takes the files from. If the name refers to an array, this
    /// is one of its jobs.
    pub fn job_to_continue(&self, user: &str, name: &str) -> Option<Cow<'_, Job>> {
        let job = self.job_or_member(&self.name_meant(user, name)?)?;
        // A deleted user's name may have been given to another person.
        (job.user == user && !self.is_orphan(&job)).then_some(job)
    }

    /// Its place in the order of creation, and its name. Reads only the jobs that are newer.
    fn newest_numbered(&self, user: &str, name: &str) -> Option<(u64, String)> {
        let (from, to) = (format!("{name}-0"), format!("{name}-:"));
        let mut numbers = BTreeSet::new();
        for stored in self.jobs.range(Included(&from), Excluded(&to)) {
            let number = stored.get(name.len() + 1..)?.split('-').next();
            let number = number.and_then(|number| number.parse::<u32>().ok());
            numbers.extend(number.filter(|number| *number >= FIRST_NUMBER));
        }
        numbers.into_iter().rev().find_map(|number| {
            let numbered = format!("{name}-{number}");
            let job = self.job_or_member(&numbered)?;
            let is_own = job.user == user && without_number(&numbered, &job) == name;
            is_own.then_some((job.sequence, numbered))
        })
    }

    /// The jobs that have the files with this path segment, oldest first.
    pub(crate) fn jobs_with_files(&self, segment: &str) -> Vec<Cow<'_, Job>> {
        let (first, uid) = segment.rsplit_once('/').unwrap_or_default();
        let later = self.indexes.continuing.get(uid).into_iter().flatten();
        let names = std::iter::once(first).chain(later.map(|name| &**name));
        let jobs = names.filter_map(|name| self.jobs.lean(name));
        let mut jobs: Vec<_> = jobs.filter(|job| files_uid(job) == uid).collect();
        jobs.sort_by_key(|job| job.sequence);
        jobs.dedup_by_key(|job| job.sequence);
        jobs
    }

    /// The newest job that has taken over the files of this job.
    pub fn continued_by(&self, job: &Job) -> Option<String> {
        self.indexes.continuing.get(files_uid(job))?;
        let last = self.jobs_with_files(output_segment(job)).pop()?;
        (last.sequence > job.sequence).then(|| last.name.clone())
    }
}
