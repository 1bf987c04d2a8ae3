//! What an operator's change does to jobs, found by comparing the states before and after it.

use std::collections::BTreeMap;
use std::ops::Bound;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AffectedJob, AffectedJobs, ChangeImpact, ExecutionState, Job, Node, NodeReservation,
};
use trainyard_shared::health::effective_start;
use trainyard_shared::job::accessors::{has_run, held_nodes};
use trainyard_shared::job::hardware::Requirements;
use trainyard_shared::job::storage::{self, is_on_node};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::time;
use trainyard_store::v1::Command;

use super::impossible::CANNOT_START;
use super::phrases::count;
use crate::model::capacity::{self, Part};
use crate::model::job::{clusters_of, gpus_held, limit_s, workspace_of};
use crate::placement::nodes::selection::Selection;
use crate::rules::admission::{Admission, Request};
use crate::rules::node_reservations;
use crate::state::State;
use crate::state::jobs::Scan;

/// Most jobs that one list names.
const MAX_NAMED: usize = 100;

/// The states around a change.
struct Change<'a> {
    before: &'a State,
    after: &'a State,
    /// What counts against the limits before and after it.
    usage: [Admission; 2],
    now: &'a Timestamp,
}

impl State {
    /// What these commands would do to jobs if they were applied now. It copies the state.
    pub fn impact(&self, commands: &[Command], now: &Timestamp) -> ChangeImpact {
        let mut after = self.clone();
        let refusals = commands.iter().filter_map(|command| {
            let outcome = after.apply(after.index.saturating_add(1), command);
            outcome.reply.err().map(|refusal| refusal.message)
        });
        let refusals = refusals.collect();
        let change = Change {
            before: self,
            after: &after,
            usage: [self, &after].map(|state| Admission::new(state, now)),
            now,
        };
        ChangeImpact {
            running: Some(change.running()),
            queued: Some(change.queued()),
            results: Some(change.results()),
            refusals,
        }
    }
}

fn listed<'a>(jobs: impl Iterator<Item = (&'a str, String, String)>) -> AffectedJobs {
    let mut list = AffectedJobs::default();
    for (name, user, reason) in jobs {
        list.count += 1;
        if list.jobs.len() < MAX_NAMED {
            let job = name.to_owned();
            list.jobs.push(AffectedJob { job, user, reason });
        }
    }
    list
}

/// The reservations of a node that keep this job away, if it would run until `end`.
fn in_the_way<'a>(
    node: &'a Node,
    job: &Job,
    end: i64,
    now: &Timestamp,
) -> impl Iterator<Item = &'a NodeReservation> {
    let foreign = node_reservations::foreign(node, workspace_of(&job.name), now);
    foreign.filter(move |kept| effective_start(kept).seconds < end)
}

fn end_from(start: i64, job: &Job) -> i64 {
    start.saturating_add_unsigned(limit_s(job))
}

impl Change<'_> {
    fn is_deleted(&self, node: &str) -> bool {
        let stays =
            |state: &State| (state.nodes.get(node)).is_some_and(|it| it.deletion_time.is_none());
        stays(self.before) && !stays(self.after)
    }

    fn running(&self) -> AffectedJobs {
        let jobs = self.before.running_except(None);
        let jobs = jobs.filter(|job| job.execution_state() == ExecutionState::Running);
        listed(jobs.filter_map(|job| {
            let reason = self.on_closed_node(job).or_else(|| self.over_quota(job))?;
            Some((&*job.name, job.user.clone(), reason))
        }))
    }

    fn on_closed_node(&self, job: &Job) -> Option<String> {
        let attempt = job.attempts.last()?;
        let end = end_from(attempt.start_time.unwrap_or(*self.now).seconds, job);
        held_nodes(attempt).find_map(|part| {
            let (before, after) = (
                self.before.nodes.get(&part.node)?,
                self.after.nodes.get(&part.node)?,
            );
            let mut new = in_the_way(after, job, end, self.now);
            let kept = new.find(|kept| !before.reservations.contains(kept))?;
            let node = last_segment(&part.node);
            Some(
                match kept.deadline.filter(|deadline| deadline.seconds < end) {
                    Some(deadline) => {
                        format!("it is stopped on {node} at {}", time::readable(&deadline))
                    }
                    None => format!(
                        "it may keep {node} until {}",
                        time::readable(&time::from_seconds(end))
                    ),
                },
            )
        })
    }

    fn over_quota(&self, job: &Job) -> Option<String> {
        let [before, after] = &self.usage;
        let request = Request::of(job, u32::try_from(gpus_held(job)).ok()?);
        let earlier = before.overdrawn(self.before, request);
        let over = after
            .overdrawn(self.after, request)
            .into_iter()
            .find(|it| !earlier.contains(it))?;
        let what = if over.limit_name == "gpus" {
            "GPU"
        } else {
            "job"
        };
        Some(format!(
            "it continues, although the jobs that run count as {} against a limit of {}",
            count(over.used as u32, what),
            over.limit
        ))
    }

    fn queued(&self) -> AffectedJobs {
        // The jobs of an array share one model.
        let mut known: BTreeMap<*const Job, Option<String>> = BTreeMap::new();
        let jobs = self.before.jobs.all_models();
        let jobs = jobs.filter(|(_, job)| job.execution_state() == ExecutionState::Queued);
        listed(jobs.filter_map(|(name, job)| {
            let reason = known.entry(job).or_insert_with(|| {
                let reason = obstacle(self.after, &self.usage[1], job, self.now)?;
                obstacle(self.before, &self.usage[0], job, self.now)
                    .is_none()
                    .then_some(reason)
            });
            Some((&**name, job.user.clone(), reason.clone()?))
        }))
    }

    fn results(&self) -> AffectedJobs {
        let is_any_deleted = self
            .before
            .nodes
            .values()
            .any(|node| self.is_deleted(&node.name));
        let jobs = (self.before.jobs).by_name(Bound::Unbounded, Bound::Unbounded, Scan::default());
        let lost = jobs
            .take_while(|_| is_any_deleted)
            .filter_map(|(name, slot)| {
                let job = slot.job(name)?;
                let attempt = job.attempts.last().filter(|last| has_run(last))?;
                let part = attempt
                    .nodes
                    .iter()
                    .find(|part| self.is_deleted(&part.node))?;
                let spec = storage::expanded(&job);
                let mut outputs = spec.output_directories.iter();
                let what = match (
                    outputs.any(|output| is_on_node(&output.path_prefix)),
                    is_on_node(&spec.std_out_err_path_prefix),
                ) {
                    (true, true) => "output and logs are",
                    (true, false) => "output is",
                    (false, true) => "logs are",
                    (false, false) => return None,
                };
                let reason = format!("its {what} only on {}", last_segment(&part.node));
                Some((&**name, job.user.clone(), reason))
            });
        listed(lost)
    }
}

/// Why the job could not start now even if no other job ran.
fn obstacle(state: &State, usage: &Admission, job: &Job, now: &Timestamp) -> Option<String> {
    let warnings = state.warnings(job);
    if let Some(never) = warnings.iter().find_map(|it| it.strip_prefix(CANNOT_START)) {
        return Some(never.to_owned());
    }
    let spec = job.spec.as_ref()?;
    if usage
        .within_hours(state, Request::of(job, capacity::gpus_of(spec, 1)))
        .is_err()
    {
        return Some("the GPU-hours of this period are used up".to_owned());
    }
    let (wanted, end) = (capacity::fewest_nodes(spec), end_from(now.seconds, job));
    let requirements = Requirements::of(spec);
    let is_open = |node: &&Node| {
        requirements.allow(node)
            && Part::of(spec).is_within(capacity::size(node))
            && in_the_way(node, job, end, now).next().is_none()
    };
    let clusters = clusters_of(job).filter_map(|name| state.clusters.get(name));
    let open = clusters.map(|cluster| {
        let selection = Selection::new(state, cluster);
        let nodes = state.staying(&cluster.name).chain(selection.obtainable());
        capacity::count(nodes.filter(is_open).take(wanted as usize).count())
    });
    let open = open.max().filter(|open| *open < wanted)?;
    Some(format!(
        "it needs {}, and {open} would be open to it for its whole time limit",
        count(wanted, "node")
    ))
}
