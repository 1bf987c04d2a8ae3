//! Which job a short name refers to, and which name leads to a job.
//!
//! A job with `ifExists` whose name is taken is stored as `NAME-{number}`. The same holds for an
//! array or a set (a *group*), whose jobs are then `NAME-{number}-INDEX` or `NAME-{number}-ENTRY`.
//! Resource names always refer to one record. A short name means:
//!
//! | name | job |
//! |---|---|
//! | `NAME` | the newest job or group that the user submitted as `NAME`, or else anyone's newest |
//! | `NAME-MEMBER` | that member of what `NAME` means, or the newest job that continues it |
//! | `NAME-{number}` | the job or group with that number, also if it is stored as `NAME` |

use std::borrow::Cow;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use trainyard_proto::v1::{IfExists, Job, JobSpec};
use trainyard_shared::job::accessors::{
    FIRST_NUMBER, array_number, array_of, split_number, sweep_name,
};
use trainyard_shared::names::{ids, last_segment};

use crate::model::levels::Feature;
use crate::state::State;
use crate::state::jobs::{Scan, Slot};

/// Whether the job gets a number if its name is taken.
pub(crate) fn reuses_name(spec: &JobSpec) -> bool {
    spec.if_exists() != IfExists::Unspecified
}

/// The number of the job or group `name`. `job` is that job, or one of the group.
pub(super) fn number_of(name: &str, job: &Job) -> u32 {
    let array = job.array.as_ref().filter(|_| name != job.name);
    array.map_or(job.number, |array| array_number(job.number, array))
}

/// The resource name that the user asked for. `name` is that of the job, or of its group.
pub(crate) fn without_number<'a>(name: &'a str, job: &Job) -> &'a str {
    let is_own = |(_, number): &(&str, u32)| {
        *number == number_of(name, job) && job.spec.as_ref().is_some_and(reuses_name)
    };
    split_number(name).filter(is_own).map_or(name, |it| it.0)
}

/// Each way to read a resource name as that of a group, and a rest such as `-1` or `-trainer`.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    let start = name.len() - last_segment(name).len();
    let is_member = |rest: &str| {
        let first = rest.split('-').nth(1).unwrap_or_default();
        !first.parse().is_ok_and(|it: u32| it >= FIRST_NUMBER)
    };
    let places = name.match_indices('-').filter(move |(at, _)| *at > start);
    let splits = places.filter_map(|(at, _)| name.split_at_checked(at));
    splits.filter(move |(_, rest)| is_member(rest))
}

/// A job or a group that a short name may mean.
struct Found<'a> {
    name: String,
    /// The job, or one of the group.
    job: Cow<'a, Job>,
}

/// The newest of the user's own, or else the newest of all. Of equals, the last.
fn preferred<'a>(user: &str, all: impl Iterator<Item = Found<'a>>) -> Option<Found<'a>> {
    all.max_by_key(|found| (found.job.user == user, found.job.sequence))
}

impl State {
    /// Whether a job, array or set has this name, or has had it before it got its number.
    pub(crate) fn is_name_taken(&self, name: &str) -> bool {
        let (from, to) = (format!("{name}-0"), format!("{name}-:"));
        let mut numbered = self.jobs.range(Included(&from), Excluded(&to));
        self.jobs.contains(name)
            || numbered.next().is_some()
            || self.indexes.sets.jobs(name).next().is_some()
    }

    /// The job with this resource name, or else one job of the set or array with that name.
    pub(crate) fn job_or_member(&self, name: &str) -> Option<Cow<'_, Job>> {
        self.jobs.lean(name).or_else(|| self.any_member(name))
    }

    /// One job of the set or array with this resource name.
    pub(crate) fn any_member(&self, name: &str) -> Option<Cow<'_, Job>> {
        if let Some(first) = self.indexes.sets.jobs(name).next() {
            return self.jobs.lean(first);
        }
        let (member, slot) = self.records_of_sweep(name, Scan::default()).next()?;
        slot.job(member)
    }

    /// The jobs of the array with this resource name, including those that were continued.
    pub(crate) fn records_of_sweep<'a, 'n>(
        &'a self,
        array: &'n str,
        scan: Scan,
    ) -> impl Iterator<Item = (&'a Arc<str>, Slot<'a>)> + use<'a, 'n> {
        let (from, to) = (format!("{array}-0"), format!("{array}-:"));
        let jobs = self.jobs.by_name(Included(&from), Excluded(&to), scan);
        jobs.filter(move |(name, slot)| {
            slot.is_of_array()
                && sweep_name(name) == Some(array)
                && self.indexes.sets.of(name).is_none()
        })
    }

    /// The name of the job's set, or else of the array that a job of this name would belong to.
    pub(crate) fn array_of<'a>(&'a self, job: &'a str) -> Option<&'a str> {
        self.indexes.sets.of(job).or_else(|| sweep_name(job))
    }

    /// The jobs of the set with this resource name, in order.
    pub fn jobs_of_set(&self, set: &str) -> Vec<Job> {
        let jobs = self
            .indexes
            .sets
            .jobs(set)
            .filter_map(|name| self.jobs.get(name));
        jobs.map(Cow::into_owned).collect()
    }

    /// The resource name of the job or group that `user` means by a short name. `name` is the
    /// resource name that has the short name as its last segment.
    pub(crate) fn name_meant(&self, user: &str, name: &str) -> Option<String> {
        if !self.level.has(Feature::SUCCESSORS) {
            let stored = || self.job_or_member(name).map(|_| name.to_owned());
            return self.name_meant_before_22(user, name).or_else(stored);
        }
        let members = splits(name).filter_map(|(group, rest)| {
            let mut group = self
                .newest(user, group, true)
                .or_else(|| self.numbered_as(group))?;
            let member = format!("{}{rest}", group.name);
            let names = self.indexes.reused_names.jobs(&member);
            let mut found = names
                .chain([member.clone()])
                .filter_map(|it| self.job_named(it));
            let found = found.find(|it| array_of(&it.job) == Some(&group.name))?;
            // A continuation does not make its array newer than a later job with this name.
            group.name = found.name;
            Some(group)
        });
        let found = preferred(user, members.chain(self.newest(user, name, false)));
        Some(found.or_else(|| self.numbered_as(name))?.name)
    }

    fn job_named(&self, name: String) -> Option<Found<'_>> {
        let job = self.jobs.lean(&name)?;
        Some(Found { name, job })
    }

    fn group_named(&self, name: String) -> Option<Found<'_>> {
        let job = self.any_member(&name)?;
        Some(Found { name, job })
    }

    /// The job or group that was submitted as `name`, and that the user means by it. Members of
    /// groups were not. If a job and a group are both stored as `name`, `wants_group` decides.
    fn newest(&self, user: &str, name: &str, wants_group: bool) -> Option<Found<'_>> {
        let reused = &self.indexes.reused_names;
        let is_single = |found: &Found<'_>| found.job.array.is_none();
        let jobs = || (reused.jobs(name).filter_map(|it| self.job_named(it))).filter(is_single);
        let groups = || reused.groups(name).filter_map(|it| self.group_named(it));
        let is_own = |found: &Found<'_>| found.job.user == user;
        let job = jobs().find(is_own).or_else(|| jobs().next());
        let group = groups().find(is_own).or_else(|| groups().next());

        // A member that continues another has a name of its own.
        let is_continuation = |it: &Found<'_>| without_number(name, &it.job) != name;
        let stored_job = self.job_named(name.to_owned());
        let stored_job = stored_job.filter(|it| is_single(it) || is_continuation(it));
        let stored_group = || self.group_named(name.to_owned());
        let stored = match stored_job {
            Some(job) if !wants_group && is_own(&job) => Some(job),
            Some(job) => match stored_group() {
                Some(group) if wants_group || is_own(&group) => Some(group),
                _ => Some(job),
            },
            None => stored_group(),
        };
        preferred(user, [stored, job, group].into_iter().flatten())
    }

    /// For `NAME-{number}`: the job or group that has this number, and is stored as `NAME`.
    fn numbered_as(&self, name: &str) -> Option<Found<'_>> {
        let (plain, number) = split_number(name)?;
        let has_number = |found: &Found<'_>| number_of(plain, &found.job) == number;
        let job = self.job_named(plain.to_owned()).filter(has_number);
        job.or_else(|| self.group_named(plain.to_owned()).filter(has_number))
    }

    /// How to type the job or group `name`, if its short name can mean another one. `job` is that
    /// job, or one of the group. The answer is the same for all users.
    pub(crate) fn distinct_name(&self, name: &str, job: &Job) -> Option<String> {
        let reused = &self.indexes.reused_names;
        let has_group = |name: &str| reused.groups(name).next().is_some();
        let is_reused = |name: &str| has_group(name) || reused.jobs(name).next().is_some();
        let group = array_of(job).filter(|group| *group != name);
        let is_identity = without_number(name, job) != name;
        let is_ambiguous = is_reused(name)
            || !is_identity
                && (group.is_some_and(is_reused)
                    || splits(name).any(|(group, _)| has_group(group)));
        let number = number_of(name, job);
        is_ambiguous.then(|| {
            let numbered = format!("{name}-{number}");
            if number < FIRST_NUMBER
                || self.job_or_member(&numbered).is_some()
                || is_reused(&numbered)
            {
                ids(name)
            } else {
                last_segment(&numbered).to_owned()
            }
        })
    }

    /// Why a short name means nothing although an earlier array or set has such a job.
    pub fn outdated_name(&self, user: &str, name: &str) -> Option<String> {
        if self.name_meant(user, name).is_some() {
            return None;
        }
        let earlier = splits(name).flat_map(|(group, rest)| {
            let groups = self.indexes.reused_names.groups(group);
            (groups.chain([group.to_owned()])).filter_map(move |stored| {
                let found = self.job_named(format!("{stored}{rest}"))?;
                (array_of(&found.job) == Some(&stored)).then_some((group, found))
            })
        });
        let (group, found) =
            earlier.max_by_key(|(_, it)| (it.job.user == user, it.job.sequence))?;
        let shown = self.distinct_name(&found.name, &found.job);
        Some(format!(
            "the newest {} has no job {}; for that of an earlier one by {}, write {}",
            last_segment(group),
            last_segment(name),
            found.job.user,
            shown.as_deref().unwrap_or(last_segment(&found.name))
        ))
    }
}
