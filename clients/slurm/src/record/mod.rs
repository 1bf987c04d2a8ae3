//! The values of one row of `squeue`, `sacct` or `scontrol show job`: one run of a job, its script,
//! or one of its steps.
//!
//! Times are seconds since 1970, and memory is in MiB.

#[cfg(test)]
#[path = "../../tests/support/records.rs"]
pub(crate) mod examples;
mod viewer;

use std::borrow::Cow;
use std::path::Path;
use std::sync::LazyLock;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AttemptSummary, DependencyCondition, JobSummary, JobSummaryDetails, NodeSelector,
    SchedulingPriority, Step,
};
use trainyard_shared::job::file_pattern;
use trainyard_shared::job::memory::limit_bytes;
use trainyard_shared::limits::UNLIMITED_TIME_S;
use trainyard_shared::names::{host_list, last_segment};

use crate::job_id;
use crate::job_state::{self, State};
pub(crate) use viewer::Viewer;

/// The priority of the first job in a queue.
const TOP_PRIORITY: u32 = 1_000_000_000;
/// A later estimate only means that a job without a time limit is ahead.
const ESTIMATE_HORIZON: i64 = 365 * 86_400;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) job: &'a JobSummary,
    pub(crate) attempt: Option<&'a AttemptSummary>,
    pub(crate) viewer: &'a Viewer,
    /// Start and end times are limited to this period.
    pub(crate) period: Option<(i64, i64)>,
    /// The index of `attempt` in `earlier_attempts`, unless it is the latest.
    earlier: Option<usize>,
    part: Part<'a>,
}

#[derive(Debug, Clone, Copy)]
enum Part<'a> {
    Job,
    Script,
    Step(&'a Step),
}

/// A standard stream of the script.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stream {
    Input,
    Output,
    Error,
}

fn seconds(time: Option<Timestamp>) -> Option<i64> {
    time.map(|time| time.seconds)
}

fn between(from: Option<i64>, to: i64) -> u64 {
    from.and_then(|from| to.saturating_sub(from).try_into().ok())
        .unwrap_or(0)
}

impl<'a> Record<'a> {
    /// The job's current run.
    pub(crate) fn new(job: &'a JobSummary, viewer: &'a Viewer) -> Self {
        Record {
            job,
            attempt: job.attempt.as_deref(),
            viewer,
            period: None,
            earlier: None,
            part: Part::Job,
        }
    }

    /// The earlier runs, then this one.
    pub(crate) fn runs(self) -> impl Iterator<Item = Record<'a>> {
        let earlier = self.job.earlier_attempts.iter().enumerate();
        earlier
            .map(move |(index, attempt)| Record {
                attempt: Some(attempt),
                earlier: Some(index),
                ..self
            })
            .chain([self])
    }

    /// The script, then the steps.
    pub(crate) fn steps(self) -> impl Iterator<Item = Record<'a>> {
        let script = self
            .attempt
            .filter(|_| self.job.has_script)
            .map(|_| Part::Script);
        let steps = self
            .attempt
            .into_iter()
            .flat_map(|attempt| &attempt.steps)
            .map(Part::Step);
        script
            .into_iter()
            .chain(steps)
            .map(move |part| Record { part, ..self })
    }

    pub(crate) fn is_job(&self) -> bool {
        matches!(self.part, Part::Job)
    }

    /// Whether this is the first of [`Record::steps`], or a job that has none.
    pub(crate) fn is_first_step(&self) -> bool {
        self.steps()
            .next()
            .is_none_or(|first| first.step_suffix() == self.step_suffix())
    }

    pub(crate) fn step(&self) -> Option<&'a Step> {
        match self.part {
            Part::Step(step) => Some(step),
            Part::Job | Part::Script => None,
        }
    }

    pub(crate) fn step_suffix(&self) -> Cow<'static, str> {
        match self.part {
            Part::Job => "".into(),
            Part::Script => ".batch".into(),
            Part::Step(step) => format!(".{}", step.number).into(),
        }
    }

    pub(crate) fn id(&self) -> String {
        job_id::shown(self.job) + &self.step_suffix()
    }

    /// With the job's own number, also in an array.
    pub(crate) fn raw_id(&self) -> String {
        format!("{}{}", self.job.number, self.step_suffix())
    }

    /// The job's own number. A row of several jobs has the number of their array.
    pub(crate) fn number(&self) -> u32 {
        if self.job.array_indexes.len() > 1 {
            self.job.array_number
        } else {
            self.job.number
        }
    }

    pub(crate) fn array_or_own_number(&self) -> u32 {
        if self.job.array_indexes.is_empty() {
            self.job.number
        } else {
            self.job.array_number
        }
    }

    pub(crate) fn name(&self) -> &'a str {
        match self.part {
            Part::Job => &self.job.display_name,
            Part::Script => "batch",
            Part::Step(step) => &step.name,
        }
    }

    pub(crate) fn user(&self) -> &'a str {
        self.viewer.user(&self.job.user)
    }

    pub(crate) fn workspace(&self) -> &'a str {
        self.job
            .name
            .split("/experiments/")
            .next()
            .unwrap_or_default()
    }

    pub(crate) fn account(&self) -> &'a str {
        if self.job.account.is_empty() {
            last_segment(self.workspace())
        } else {
            &self.job.account
        }
    }

    /// Of several requested partitions, only the one in which the job started.
    pub(crate) fn partition(&self) -> Cow<'a, str> {
        let requested = self.job.partition.as_str();
        match &self.job.clusters[..] {
            [cluster] if requested.is_empty() || requested.contains(',') => {
                last_segment(cluster).into()
            }
            clusters if requested.is_empty() => clusters
                .iter()
                .map(|it| last_segment(it))
                .collect::<Vec<_>>()
                .join(",")
                .into(),
            _ => requested.into(),
        }
    }

    pub(crate) fn qos(&self) -> &'a str {
        qos(self.job)
    }

    /// Falls with the position in the queue. 0 for a job that is not waiting for nodes.
    pub(crate) fn priority(&self) -> u32 {
        self.job
            .queue_position
            .checked_sub(1)
            .map_or(0, |ahead| TOP_PRIORITY.saturating_sub(ahead))
    }

    pub(crate) fn restarts(&self) -> u32 {
        let later = self
            .earlier
            .map_or(0, |index| self.job.earlier_attempts.len() - index);
        self.job.restart_count.saturating_sub(later as u32)
    }

    fn run_state(&self) -> State {
        let earlier = self.attempt.filter(|_| self.earlier.is_some());
        earlier.map_or_else(|| State::of(self.job), State::of_earlier)
    }

    pub(crate) fn state(&self) -> State {
        match (self.part, self.run_state()) {
            (Part::Job, state) => state,
            (Part::Step(step), _) if step.usage.is_some_and(|usage| usage.out_of_memory) => {
                State::OutOfMemory
            }
            (Part::Step(step), _) if step.timed_out && step.end_time.is_some() => State::Timeout,
            (Part::Step(step), _) if step.end_time.is_some() => match (step.exit_code, step.signal)
            {
                (0, 0) => State::Completed,
                (_, 0) => State::Failed,
                _ => State::Cancelled,
            },
            (_, State::Running | State::Completing) => State::Running,
            (Part::Script, state @ (State::Completed | State::Failed | State::OutOfMemory)) => {
                state
            }
            _ => State::Cancelled,
        }
    }

    /// The exit status and the signal.
    pub(crate) fn exit_code(&self) -> (i32, i32) {
        let either = |status, signal| {
            if signal == 0 {
                (status, 0)
            } else {
                (0, signal)
            }
        };
        match (self.part, self.attempt, self.state()) {
            (Part::Step(step), _, state) if state != State::OutOfMemory => {
                either(step.exit_code, step.signal)
            }
            (Part::Script, Some(attempt), State::Cancelled) => {
                either(attempt.exit_code(), attempt.exit_signal)
            }
            (_, attempt, state) => job_state::exit_code_of(state, attempt),
        }
    }

    /// The highest exit code of the steps.
    pub(crate) fn derived_exit_code(&self) -> (i32, i32) {
        let steps = self.steps().filter(|step| step.step().is_some());
        steps.map(|step| step.exit_code()).max().unwrap_or_default()
    }

    /// Names in order of rank.
    pub(crate) fn nodes(&self) -> Vec<&'a str> {
        let all = self.attempt.map_or(&[][..], |attempt| &attempt.nodes);
        let nodes: Vec<&String> = match self.part {
            Part::Job => all.iter().collect(),
            Part::Script => all.iter().take(1).collect(),
            Part::Step(step) => step
                .nodes
                .iter()
                .filter_map(|index| all.get(*index as usize))
                .collect(),
        };
        nodes
            .into_iter()
            .filter(|node| !node.is_empty())
            .map(|node| last_segment(node))
            .collect()
    }

    /// With ranges only if they keep the order: scripts take the first name as the address of
    /// rank 0.
    pub(crate) fn node_list(&self) -> String {
        let nodes = self.nodes();
        let ranges = (nodes.len() > 1).then(|| host_list::compress(nodes.iter().copied()));
        let ranges =
            ranges.filter(|list| host_list::expand(list).is_ok_and(|names| names == nodes));
        ranges.unwrap_or_else(|| nodes.join(","))
    }

    pub(crate) fn node_count(&self) -> u32 {
        self.attempt
            .map_or(self.job.node_count, |_| self.nodes().len() as u32)
    }

    fn job_nodes(&self) -> u32 {
        Record {
            part: Part::Job,
            ..*self
        }
        .node_count()
        .max(1)
    }

    pub(crate) fn cpus_per_node(&self) -> u32 {
        let requested = self
            .job
            .resources_per_node
            .map_or(0, |resources| resources.cpus);
        self.attempt
            .map_or(requested, |attempt| attempt.cpus / self.job_nodes())
            .max(1)
    }

    pub(crate) fn cpus(&self) -> u32 {
        match (self.part, self.attempt) {
            (Part::Step(step), _) => step.cpus,
            (Part::Job, Some(attempt)) => attempt.cpus,
            _ => self.cpus_per_node().saturating_mul(self.node_count()),
        }
    }

    pub(crate) fn tasks(&self) -> u32 {
        match self.part {
            Part::Job => self.details().task_count.max(1),
            Part::Script => 1,
            Part::Step(step) => step.task_count,
        }
    }

    pub(crate) fn memory_per_node(&self) -> u64 {
        let resources = self.job.resources_per_node.unwrap_or_default();
        self.job.memory_mib.unwrap_or(limit_bytes(&resources) >> 20)
    }

    pub(crate) fn memory(&self) -> u64 {
        self.memory_per_node()
            .saturating_mul(self.node_count().into())
    }

    pub(crate) fn gpus_per_node(&self) -> u32 {
        let requested = self
            .job
            .resources_per_node
            .and_then(|resources| resources.gpus);
        self.attempt.map_or(requested.unwrap_or(0), |attempt| {
            attempt.gpus / self.job_nodes()
        })
    }

    pub(crate) fn gpus(&self) -> u32 {
        match (self.part, self.attempt) {
            (Part::Job, Some(attempt)) => attempt.gpus,
            _ => self.gpus_per_node().saturating_mul(self.node_count()),
        }
    }

    pub(crate) fn gres(&self) -> Option<String> {
        Some(self.gpus_per_node())
            .filter(|gpus| *gpus > 0)
            .map(|gpus| format!("gres/gpu:{gpus}"))
    }

    /// Such as `cpu=8,gres/gpu=4,mem=8G,node=2`.
    pub(crate) fn tres(&self) -> String {
        let gpus = self.gpus();
        let parts = [
            Some(format!("cpu={}", self.cpus())),
            (gpus > 0).then(|| format!("gres/gpu={gpus}")),
            (self.memory() > 0).then(|| format!("mem={}", self.viewer.memory(self.memory()))),
            Some(format!("node={}", self.node_count())),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    pub(crate) fn has_whole_nodes(&self) -> bool {
        self.job
            .resources_per_node
            .is_none_or(|resources| resources.gpus.is_none())
    }

    pub(crate) fn oversubscribe(&self) -> &'static str {
        if self.has_whole_nodes() { "NO" } else { "OK" }
    }

    fn within_period(&self, time: Option<i64>) -> Option<i64> {
        time.map(|time| {
            self.period
                .map_or(time, |(start, end)| time.min(end).max(start))
        })
    }

    pub(crate) fn submit(&self) -> Option<i64> {
        seconds(self.job.creation_time)
    }

    /// The time of the submission, or of `--begin`.
    pub(crate) fn eligible(&self) -> Option<i64> {
        self.submit().max(seconds(self.details().begin_time))
    }

    pub(crate) fn start(&self) -> Option<i64> {
        let start = self
            .step()
            .map_or(self.attempt?.start_time, |step| step.start_time);
        self.within_period(seconds(start))
    }

    pub(crate) fn end(&self) -> Option<i64> {
        let of_run = self
            .attempt
            .and_then(|attempt| attempt.end_time)
            .or(self.job.end_time);
        let end = self
            .step()
            .and_then(|step| step.end_time)
            .or(of_run.filter(|_| self.state().has_ended()));
        self.within_period(seconds(end))
    }

    pub(crate) fn elapsed(&self) -> u64 {
        let now = self.viewer.clock.now;
        between(
            self.start(),
            self.end().or(self.within_period(Some(now))).unwrap_or(now),
        )
    }

    /// Seconds from the submission to the start.
    pub(crate) fn waited(&self) -> u64 {
        between(
            self.submit(),
            self.start().or(self.end()).unwrap_or(self.viewer.clock.now),
        )
    }

    /// In seconds. `None` if there is no limit.
    pub(crate) fn time_limit(&self) -> Option<u64> {
        Some(self.job.time_limit_seconds)
            .filter(|seconds| i128::from(*seconds) < i128::from(UNLIMITED_TIME_S))
    }

    pub(crate) fn expected_start(&self) -> Option<i64> {
        let estimate = seconds(self.job.estimated_start_time);
        let is_near = |time: &i64| time.saturating_sub(self.viewer.clock.now) < ESTIMATE_HORIZON;
        self.start().or(estimate.filter(is_near))
    }

    pub(crate) fn expected_end(&self) -> Option<i64> {
        self.end().or_else(|| {
            self.expected_start()?
                .checked_add_unsigned(self.time_limit()?)
        })
    }

    pub(crate) fn details(&self) -> &'a JobSummaryDetails {
        static NONE: LazyLock<JobSummaryDetails> = LazyLock::new(JobSummaryDetails::default);
        self.job.details.as_deref().unwrap_or(&NONE)
    }

    pub(crate) fn selector(&self) -> &'a NodeSelector {
        static NONE: LazyLock<NodeSelector> = LazyLock::new(NodeSelector::default);
        self.details().node_selector.as_ref().unwrap_or(&NONE)
    }

    /// What the job is still waiting for, such as `afterok:10041(unfulfilled)`.
    pub(crate) fn dependencies(&self) -> String {
        let numbered = self.details().dependencies.iter().map(|dependency| {
            let kind = match dependency.condition() {
                DependencyCondition::Success | DependencyCondition::Unspecified => "afterok",
                DependencyCondition::End => "afterany",
                DependencyCondition::Failure => "afternotok",
                DependencyCondition::Start => "after",
            };
            format!("{kind}:{}(unfulfilled)", dependency.number)
        });
        let singleton = self
            .details()
            .singleton
            .then(|| "singleton(unfulfilled)".to_owned());
        numbered.chain(singleton).collect::<Vec<_>>().join(",")
    }

    /// The absolute path of a stream of the script. Empty if the job has no script.
    pub(crate) fn file(&self, stream: Stream) -> String {
        let (job, details) = (self.job, self.details());
        let pattern = match stream {
            _ if !job.has_script => return String::new(),
            Stream::Input if details.input.is_empty() => "/dev/null",
            Stream::Input => &details.input,
            Stream::Error if !details.error.is_empty() => &details.error,
            Stream::Output | Stream::Error => {
                file_pattern::or_default(&details.output, !job.array_indexes.is_empty())
            }
        };
        let fields = file_pattern::Fields {
            job: job.number,
            name: &job.display_name,
            user: self.user(),
            array: job
                .array_indexes
                .first()
                .map(|index| (job.array_number, *index)),
            node: self.nodes().first().copied().unwrap_or("%N"),
            ..file_pattern::Fields::default()
        };
        Path::new(&details.directory)
            .join(file_pattern::expand(pattern, &fields))
            .display()
            .to_string()
    }
}

/// The QOS that the job was submitted with, or else the name of its priority.
pub(crate) fn qos(job: &JobSummary) -> &str {
    match (job.qos.as_str(), job.priority()) {
        ("", SchedulingPriority::High) => "high",
        ("", SchedulingPriority::Low) => "low",
        ("", _) => "normal",
        (qos, _) => qos,
    }
}
