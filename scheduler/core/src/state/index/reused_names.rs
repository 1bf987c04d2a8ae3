//! The jobs, arrays and sets that got a number because their name was taken, by that name.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{IfExists, Job, JobArrayMember};
use trainyard_shared::job::accessors::{array_number, array_of_member, split_number};

/// By name: the number in the stored name, and that of each job which is stored under it.
type Numbers = BTreeMap<String, BTreeSet<(u32, u32)>>;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ReusedNames {
    jobs: Numbers,
    /// Arrays and sets.
    groups: Numbers,
}

/// What the index needs of a job with `ifExists`.
#[derive(Clone, Copy)]
pub(crate) struct Naming<'a> {
    pub(crate) name: &'a str,
    pub(crate) number: u32,
    pub(crate) array: Option<&'a JobArrayMember>,
}

impl ReusedNames {
    /// Enters a job, or takes it out. `model` is the job, or another one of its array.
    pub(crate) fn note(&mut self, (name, number): (&str, u32), model: &Job, is_present: bool) {
        if (model.spec.iter()).any(|spec| spec.if_exists() != IfExists::Unspecified) {
            let array = model.array.as_ref();
            let naming = Naming {
                name,
                number,
                array,
            };
            let group = array.map(|array| array_number(model.number, array));
            self.set(naming, group, is_present);
        }
    }

    pub(crate) fn insert(&mut self, job: Naming<'_>) {
        let group = job.array.map(|array| array_number(job.number, array));
        self.set(job, group, true);
    }

    fn set(&mut self, job: Naming<'_>, group_number: Option<u32>, is_present: bool) {
        let group = job.array.and_then(|array| array_of_member(job.name, array));
        for (numbers, stored) in [
            (&mut self.jobs, Some((job.name, job.number))),
            (&mut self.groups, group.zip(group_number)),
        ] {
            let split = stored.and_then(|(name, own)| split_number(name).filter(|it| it.1 == own));
            let Some((plain, number)) = split else {
                continue;
            };
            if is_present {
                let known = numbers.entry(plain.to_owned()).or_default();
                known.insert((number, job.number));
            } else if let Some(known) = numbers.get_mut(plain) {
                known.remove(&(number, job.number));
                if known.is_empty() {
                    numbers.remove(plain);
                }
            }
        }
    }

    /// The stored names of the jobs that were submitted as `name`, newest first.
    pub(crate) fn jobs<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> {
        newest_first(&self.jobs, name)
    }

    /// The same for arrays and sets.
    pub(crate) fn groups<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> {
        newest_first(&self.groups, name)
    }
}

fn newest_first<'a>(numbers: &'a Numbers, name: &'a str) -> impl Iterator<Item = String> {
    let known = numbers.get(name);
    let before = move |number: u32| Some(known?.range(..(number, 0)).next_back()?.0);
    std::iter::successors(before(u32::MAX), move |number| before(*number))
        .map(move |number| format!("{name}-{number}"))
}
