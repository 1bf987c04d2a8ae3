//! Records in the ledger what attempts used, and adds what running attempts have used so far.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost_types::Timestamp;
use trainyard_proto::v1::{AllocationPeriod, Attempt, AttemptNode, AttemptOutcome, Inventory, Job};
use trainyard_shared::job::accessors::held_nodes;
use trainyard_shared::job::gpu_sharing::card_of;
use trainyard_store::v1::{DropUsage, GpuModels};

use crate::model::allocation_periods;
use crate::model::attempt::is_vacant;
use crate::model::capacity;
use crate::model::goodput;
use crate::model::job::period;
use crate::model::job::{gpus_blocked, gpus_held, is_node_test, is_underway};
use crate::model::levels::Feature;
use crate::model::samples::Samples;
use crate::model::time;
use crate::state::State;
use crate::state::ledger::{Detail, Record, UserHistories, moment, nanoseconds};

/// The model of a GPU, which may have been drained or have failed since it was allocated. Of a
/// failed card, only the card itself is listed.
fn model_of(inventory: &Inventory, index: u32) -> Option<&String> {
    let withheld = inventory.withheld_gpus.iter().flat_map(|it| &it.gpu);
    let all = inventory.gpus.iter().chain(withheld);
    let mut named = all.filter(|gpu| !gpu.model.is_empty());
    let exact = named.clone().find(|gpu| gpu.index == index);
    let found = exact.or_else(|| named.find(|gpu| card_of(gpu.index) == card_of(index)));
    found.map(|gpu| &gpu.model)
}

/// Splits the record of an elastic attempt where its allocation changed.
fn split(whole: &Record, job: &Job, attempt: &Attempt) -> Vec<Record> {
    let start = attempt.start_time.unwrap_or_default();
    let at = |ms: u64| moment(Some(&time::after_ms(&start, ms))).min(whole.end);
    let periods: Vec<_> = allocation_periods::of(attempt)
        .filter(|(ms, _)| ms.start == 0 || at(ms.start) < whole.end)
        .map(|(ms, period)| {
            let (start, end, gpus) = (at(ms.start), at(ms.end), allocation_periods::gpus(period));
            (
                start,
                end,
                period,
                nanoseconds(start, end) as f64 * f64::from(gpus),
            )
        })
        .collect();
    let total = periods
        .iter()
        .map(|(.., gpu_ns)| gpu_ns)
        .sum::<f64>()
        .max(1.0);
    let mut used = 0.0;
    let records = periods.iter().map(|&(start, end, period, gpu_ns)| {
        let (from, to) = (used / total, (used + gpu_ns) / total);
        used += gpu_ns;
        let detail = whole.detail.as_ref().filter(|_| !period.gpus.is_empty());
        let detail = detail.map(|detail| Detail {
            models: Arc::new(GpuModels {
                counts: period.gpus.clone(),
            }),
            goodput: detail.goodput.map(|all| goodput::between(&all, from, to)),
        });
        Record {
            start,
            end,
            gpus: allocation_periods::gpus(period),
            blocked_gpus: gpus_blocked(job, allocation_periods::gpus(period)),
            milli_nodes: period.milli_nodes,
            interrupted: whole.interrupted || periods.len() > 1,
            continued: start > whole.start,
            detail: detail.map(Arc::new),
            ..whole.clone()
        }
    });
    records.collect()
}

impl State {
    /// Writes the latest attempt of a job, which has ended just now, into the ledger.
    pub(crate) fn record_usage(&mut self, name: &str) {
        let Some(job) = self.jobs.lean(name).filter(|job| !is_node_test(job)) else {
            return;
        };
        let (Some(attempt), Some(key)) = (job.attempts.last(), self.jobs.key(name)) else {
            return;
        };
        let samples = Samples::default();
        let has_detail = self.level.has(Feature::GOODPUT) && attempt.end_time.is_some();
        let end = attempt.end_time.unwrap_or_default();
        let mut records = Vec::new();
        self.add_records(
            &mut records,
            key,
            &job,
            has_detail.then_some(&samples),
            &end,
        );
        for mut record in records {
            record.user = self.usage.user(&record.user);
            let detail = record.detail.map(Arc::unwrap_or_clone);
            record.detail = detail.and_then(|detail| self.usage.detail(detail));
            self.usage.push(record.clone());
            self.indexes.spent.add(&self.usage, &record);
            self.indexes.user_histories.add(&record);
        }
    }

    /// Records what a job's elastic attempt holds from now on. Like any attempt, it is charged for
    /// all its nodes while it stops.
    pub(crate) fn record_allocation(&mut self, name: &str, now: &Timestamp) {
        let attempt = self.jobs.attempt(name);
        let Some(parts) = attempt.filter(|it| is_underway(it)).map(held_nodes) else {
            return;
        };
        let allocation = AllocationPeriod {
            length_ms: 0,
            gpus: self.models(parts.clone()),
            milli_nodes: self.held(parts).1,
        };
        if let Some(attempt) = self.jobs.attempt_mut(name) {
            allocation_periods::change(attempt, allocation, now);
        }
    }

    /// Drops records that ended earlier.
    pub(crate) fn drop_usage(&mut self, command: &DropUsage) {
        if self.usage.drop_before(moment(command.before.as_ref())) {
            self.sum_usage();
        }
    }

    /// To be called after a change of the limits.
    pub(crate) fn follow_quotas(&mut self) {
        let lengths = self.quotas.values().map(period);
        self.indexes.spent.follow(&self.usage, lengths);
    }

    /// To be called after records were dropped or replaced.
    pub(crate) fn sum_usage(&mut self) {
        self.indexes.spent.clear();
        self.indexes.user_histories = UserHistories::of(&self.usage);
        self.follow_quotas();
    }

    /// GPU-hours of the present period of this length, by workspace. `live`: what
    /// [`State::live_usage`] gives for `now`.
    pub(crate) fn gpu_hours(
        &self,
        length: i64,
        now: &Timestamp,
        live: &[Record],
    ) -> BTreeMap<String, f64> {
        let now = moment(Some(now));
        let spent = &self.indexes.spent;
        spent.gpu_hours(&self.usage, length, now, live)
    }

    /// What attempts that have not ended have used so far. `samples` adds their details.
    pub(crate) fn live_usage(&self, samples: Option<&Samples>, now: &Timestamp) -> Vec<Record> {
        let mut records = Vec::new();
        for name in self.indexes.runs.names() {
            if let Some(job) = self.jobs.open(name).filter(|job| !is_node_test(job)) {
                self.add_records(&mut records, Arc::clone(name), job, samples, now);
            }
        }
        records
    }

    /// Adds what a job's latest attempt has used until `end`: one record for each of its sizes.
    fn add_records(
        &self,
        records: &mut Vec<Record>,
        name: Arc<str>,
        job: &Job,
        samples: Option<&Samples>,
        end: &Timestamp,
    ) {
        let Some(attempt) = job.attempts.last() else {
            return;
        };
        let parts = || attempt.nodes.iter().filter(|part| !is_vacant(part));
        let (gpus, milli_nodes) = self.held(parts());
        let detail = samples.filter(|_| gpus > 0).map(|samples| {
            let usage = goodput::usage_of(attempt, end, |part| {
                samples.of(&part.node, job)?.usage.as_ref()
            });
            let is_known = |split: &_| goodput::accounted_hours(split) > 0.0;
            let counts = self.models(parts());
            Arc::new(Detail {
                models: Arc::new(GpuModels { counts }),
                goodput: usage.goodput.filter(is_known),
            })
        });
        let start = moment(attempt.start_time.as_ref());
        let whole = Record {
            job: name,
            user: job.user.as_str().into(),
            start,
            end: moment(Some(end)).max(start),
            gpus,
            blocked_gpus: gpus_held(job).saturating_sub(gpus.into()) as u32,
            milli_nodes,
            interrupted: self.has_feature(Feature::INTERRUPTED_RUNS)
                && matches!(
                    attempt.outcome(),
                    AttemptOutcome::Preempted | AttemptOutcome::NodeLost
                ),
            continued: false,
            detail,
        };
        if attempt.elastic.is_some() {
            records.extend(split(&whole, job, attempt));
        } else {
            records.push(whole);
        }
    }

    /// The number of GPUs of each model.
    fn models<'a>(&self, parts: impl Iterator<Item = &'a AttemptNode>) -> BTreeMap<String, u32> {
        let mut counts = BTreeMap::new();
        for part in parts {
            let node = self.nodes.get(&part.node);
            let inventory = node.and_then(|node| node.inventory.as_ref());
            for index in &part.gpus {
                let model = inventory.and_then(|it| model_of(it, *index));
                *counts
                    .entry(model.cloned().unwrap_or_default())
                    .or_default() += 1;
            }
        }
        counts
    }

    /// GPUs, and thousandths of nodes. A part of a node that is gone counts as a whole one.
    fn held<'a>(&self, parts: impl Iterator<Item = &'a AttemptNode>) -> (u32, u32) {
        let mut gpus: u32 = 0;
        let mut milli_nodes: u32 = 0;
        for part in parts {
            let held = u32::try_from(part.gpus.len()).unwrap_or(u32::MAX);
            gpus = gpus.saturating_add(held);
            let all = self.nodes.get(&part.node).map_or(0, capacity::gpu_count);
            let share = if part.whole_node || all == 0 {
                1000
            } else {
                held.saturating_mul(1000).div_ceil(all).min(1000)
            };
            milli_nodes = milli_nodes.saturating_add(share);
        }
        (gpus, milli_nodes)
    }
}
