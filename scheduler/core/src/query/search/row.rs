//! The rows of a search: the values that a table shows of one job, or of the jobs of an array
//! together.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job, JobRow};
use trainyard_shared::job::accessors::{detail, exception, held_nodes};
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::job::sweep::PREFIX;
use trainyard_shared::job::trial;
use trainyard_shared::text::time::seconds_between;

use crate::model::digest::{self, Digest, Facts};
use crate::model::samples::Samples;

/// Most nodes that a row names.
const NODES: usize = 3;
/// Most parameters of a row, and most characters of each name and value.
const PARAMETERS: usize = 16;
const CHARACTERS: usize = 100;

/// Numbers of jobs by [`DisplayedState`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts([u64; DisplayedState::ALL.len()]);

impl Counts {
    pub(super) fn add(&mut self, status: DisplayedState) {
        if let Some(count) = self.0.get_mut(status as usize) {
            *count += 1;
        }
    }

    pub(super) fn by_word(&self) -> BTreeMap<String, u64> {
        let counts = DisplayedState::ALL.into_iter().zip(self.0);
        let counts = counts.filter(|(_, count)| *count > 0);
        counts
            .map(|(state, count)| (state.word().to_owned(), count))
            .collect()
    }
}

/// The values of one or more jobs that share a row.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) jobs: u32,
    restarts: u32,
    /// The first of their states, in the order of [`DisplayedState`].
    pub(super) status: Option<DisplayedState>,
    /// GPUs of the running jobs together, and of the largest job.
    held_gpus: Option<u32>,
    most_gpus: Option<u32>,
    percent_sum: f64,
    measured_jobs: u32,
    /// The first start, and the last end or the present time.
    span: Option<(Timestamp, Timestamp)>,
    /// The lowest last loss. NaN only if every loss is NaN.
    pub(super) loss: Option<f64>,
}

impl Totals {
    pub(super) fn of(facts: &Facts, now: &Timestamp) -> Self {
        let mut totals = Self::default();
        totals.add(facts, now);
        totals
    }

    pub(super) fn add(&mut self, facts: &Facts, now: &Timestamp) {
        self.jobs += 1;
        self.restarts = self.restarts.saturating_add(facts.restarts);
        if self.status.is_none_or(|it| (facts.status as u8) < it as u8) {
            self.status = Some(facts.status);
        }
        self.most_gpus = self.most_gpus.max(facts.gpus);
        if matches!(
            facts.state,
            ExecutionState::Running | ExecutionState::Terminating
        ) {
            let held = self.held_gpus.get_or_insert(0);
            *held = held.saturating_add(facts.gpus.unwrap_or(0));
        }
        if let Some(percent) = facts.gpu_percent {
            self.percent_sum += f64::from(percent);
            self.measured_jobs += 1;
        }
        if let Some(start) = facts.start_time {
            let end = facts.end_time.unwrap_or(*now);
            let (first, last) = self.span.get_or_insert((start, end));
            let key = |time: &Timestamp| (time.seconds, time.nanos);
            *first = std::cmp::min_by_key(*first, start, key);
            *last = std::cmp::max_by_key(*last, end, key);
        }
        if let Some(loss) = facts.loss {
            self.loss = Some(self.loss.map_or(loss, |lowest| lowest.min(loss)));
        }
    }

    pub(super) fn gpus(&self) -> Option<u32> {
        self.held_gpus.or(self.most_gpus)
    }

    pub(super) fn gpu_percent(&self) -> Option<f64> {
        (self.measured_jobs > 0).then(|| self.percent_sum / f64::from(self.measured_jobs))
    }

    pub(super) fn run_seconds(&self) -> Option<u64> {
        self.span.map(|(start, end)| seconds_between(&start, &end))
    }
}

/// The digest of a job that may be running, with the utilisation of its latest sample.
pub(super) fn live_digest<'a>(job: &'a Job, samples: &Samples) -> Digest<&'a str> {
    let mut digest = Digest::of(job);
    if digest.facts.state == ExecutionState::Running {
        let parts = job.attempts.last().into_iter().flat_map(|it| &it.nodes);
        let measured = parts.filter_map(|part| samples.of(&part.node, job));
        let gpus = measured.flat_map(|sample| &sample.gpus);
        let (sum, count) = gpus.fold((0.0, 0.0), |(sum, count), gpu| {
            (sum + gpu.busy_percent as f32, count + 1.0)
        });
        digest.facts.gpu_percent = (count > 0.0).then(|| sum / count);
    }
    digest
}

/// The columns that a job's row and an array's row share. `job` is the job, or one job of the
/// array.
pub(super) fn common(job: &Job, totals: &Totals) -> JobRow {
    JobRow {
        name: job.name.clone(),
        state: totals.status.map_or("", DisplayedState::word).to_owned(),
        display_name: (job.spec.as_ref()).map_or_else(String::new, |it| it.display_name.clone()),
        user: job.user.clone(),
        cluster: crate::model::job::cluster_of(job).to_owned(),
        creation_time: job.creation_time,
        node_count: job.spec.as_ref().map_or(0, |spec| spec.node_count),
        gpus: totals.gpus(),
        gpu_percent: totals.gpu_percent(),
        run_seconds: totals.run_seconds(),
        loss: totals.loss,
        array: job.array.clone(),
        jobs: totals.jobs,
        restarts: totals.restarts,
        ..JobRow::default()
    }
}

/// The row of a single job.
pub(super) fn of_job(job: &Job, samples: &Samples, now: &Timestamp) -> JobRow {
    let facts = live_digest(job, samples).facts;
    let parts = digest::shown_attempt(job).into_iter().flat_map(held_nodes);
    let nodes = parts.map(|part| &part.node);
    let errors = job.execution_info.as_ref().and_then(|it| it.errors.first());
    let variables = job.spec.iter().flat_map(|spec| &spec.environment_variables);
    let cut = |text: &str| text.chars().take(CHARACTERS).collect::<String>();
    let parameters = variables.filter_map(|variable| {
        let name = variable.name.strip_prefix(PREFIX)?;
        // As it was typed: agents remove the backslash.
        Some(detail(&cut(name), cut(&variable.value).replace("\\$", "$")))
    });
    JobRow {
        nodes: nodes.take(NODES).cloned().collect(),
        loss_name: digest::loss(job).map_or_else(String::new, |it| it.name.clone()),
        exit_code: facts.exit_code,
        error_code: errors.map_or_else(String::new, |error| error.code.clone()),
        exception: errors.and_then(exception).unwrap_or_default().to_owned(),
        trial: trial::label(job).unwrap_or_default().to_owned(),
        parameters: parameters.take(PARAMETERS).collect(),
        ..common(job, &Totals::of(&facts, now))
    }
}
