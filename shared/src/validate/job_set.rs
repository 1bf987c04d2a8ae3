//! Rules for the entries of a job set. Each entry's job also follows those of a single job.

use std::collections::BTreeMap;

use trainyard_proto::v1::{JobSetEntry, JobSpec};

use crate::job::set::{MAX_JOBS, member_id, replicas, variable_suffix};
use crate::limits::DEFAULT_WALL_CLOCK_S;
use crate::violation::{FieldViolation, violation};

/// Everything that is wrong with a set, as far as that is known without the schedulers.
#[must_use]
pub fn job_set(entries: &[JobSetEntry]) -> Vec<FieldViolation> {
    let size: u64 = (entries
        .iter()
        .map(|entry| u64::from(entry.replicas.unwrap_or(1))))
    .sum();
    if size > MAX_JOBS.into() {
        let text = format!("the set has {size} jobs; at most {MAX_JOBS} are allowed");
        return vec![violation("jobs", text)];
    }
    let mut found = Vec::new();
    if entries.iter().all(|entry| entry.service) {
        let text = "a set finishes with its jobs that are not services, so it needs one; add a job without `service`";
        found.push(violation("jobs", text));
    }
    let mut names: BTreeMap<String, &str> = BTreeMap::new();
    for (index, entry) in entries.iter().enumerate() {
        let mut wrong = own_fields(entry);
        let jobs = replicas(entry.replicas).flatten();
        let ids = jobs.map(|replica| member_id(&entry.name, Some(replica)));
        let taken = (ids.chain([entry.name.clone()]))
            .filter_map(|id| names.insert(variable_suffix(&id), &entry.name))
            .last();
        if let Some(other) = taken.filter(|other| !other.is_empty()) {
            let text = format!(
                "gives a job the same name as the entry {other} does, apart from case, `-` and `_`; rename one of them"
            );
            wrong.push(violation("name", text));
        }
        match &entry.spec {
            Some(spec) => wrong.extend(job(spec, entry.service, entries)),
            None => wrong.push(violation("spec", "required; describe the job")),
        }
        let path = format!("jobs[{index}]");
        found.extend(wrong.into_iter().map(|violation| violation.inside(&path)));
    }
    found.extend(sibling_dependencies("", entries));
    found
}

/// Refuses the dependencies that name another job of the set `set`. They would refer to an earlier
/// job with that name.
#[must_use]
pub fn sibling_dependencies(set: &str, entries: &[JobSetEntry]) -> Vec<FieldViolation> {
    let names = |entry: &JobSetEntry, id: &str| {
        let mut ids = replicas(entry.replicas).map(|replica| member_id(&entry.name, replica));
        id == entry.name || ids.any(|own| own == id)
    };
    let mut found = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let dependencies = entry.spec.iter().flat_map(|spec| &spec.depends_on);
        for (place, dependency) in dependencies.enumerate() {
            let id = dependency.job.as_ref().map_or("", |job| &job.id);
            let in_set = id.strip_prefix(set).and_then(|rest| rest.strip_prefix('-'));
            if (entries.iter()).any(|it| names(it, id) || in_set.is_some_and(|id| names(it, id))) {
                let text = format!(
                    "{id} is in the same set, whose jobs start together; submit it as a job of its own, or write the resource name of an earlier job"
                );
                found.push(violation(format!("jobs[{index}].dependsOn[{place}]"), text));
            }
        }
    }
    found
}

fn own_fields(entry: &JobSetEntry) -> Vec<FieldViolation> {
    let mut wrong = Vec::new();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if !entry.name.starts_with(|c: char| c.is_ascii_alphabetic())
        || !entry.name.chars().all(is_allowed)
        || entry.name.len() > 48
    {
        let text = "write a name of up to 48 letters, digits, `-` and `_`, starting with a letter, such as `trainer`";
        wrong.push(violation("name", text));
    }
    if let Some(limit) = entry.ready_within {
        let problem = if !entry.service {
            Some("applies only to a service; add `service: true`")
        } else if entry.restart_alone {
            Some("needs the entry's port, which a job with restartAlone lacks; remove one of them")
        } else {
            (!(1..=DEFAULT_WALL_CLOCK_S).contains(&limit.seconds))
                .then_some("must be between 1s and 7d; write the longest start, such as 10m")
        };
        wrong.extend(problem.map(|text| violation("readyWithin", text)));
    }
    if entry.replicas == Some(0) {
        wrong.push(violation(
            "replicas",
            "must be at least 1; or remove the entry",
        ));
    }
    wrong
}

fn job(spec: &JobSpec, service: bool, entries: &[JobSetEntry]) -> Vec<FieldViolation> {
    let mut member = spec.clone();
    member.set_member.get_or_insert_default().service = service;
    let mut wrong = super::draft(&member);
    if spec.torchrun_settings.iter().any(|it| it.min_nodes > 0) {
        let text =
            "a job of a set cannot be elastic; remove minNodes, and use replicas with restartAlone";
        wrong.push(violation("torchrunSettings.minNodes", text));
    }
    if (spec.slurm_settings.iter()).any(|it| !it.array_indexes.is_empty()) {
        let text = "a job of a set cannot be an array; remove the indexes";
        wrong.push(violation("slurmSettings.arrayIndexes", text));
    }
    let differs = |value: fn(&JobSpec) -> i32| {
        let mut given = entries.iter().flat_map(|entry| &entry.spec).map(value);
        value(spec) != 0 && given.find(|value| *value != 0) != Some(value(spec))
    };
    let text =
        "differs from that of an earlier entry; it applies to the whole set, so write it once";
    if differs(|spec| spec.scheduling_priority) {
        wrong.push(violation("schedulingPriority", text));
    }
    if differs(|spec| spec.if_exists) {
        wrong.push(violation("ifExists", text));
    }
    wrong
}
