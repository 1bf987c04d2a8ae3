//! Samples allocation, use and queue length for the usage history, and reads the history as
//! averages.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_proto::v1::{NodeState, UsageHistory, UsageHistoryPoint, UsageSeries};
use trainyard_shared::text::{duration, time};

use crate::model::capacity;
use crate::model::job::{cluster_of, workspace_of};
use crate::model::samples::Samples;
use crate::state::State;
use crate::state::history::{
    self, ALLOCATED, GPUS, History, IDLE, MEASURED, PERCENT, QUEUED, RUNNING, SECONDS, SITE,
    Series, Sums, TIERS,
};
use crate::state::index::running::Sum;

impl State {
    /// Adds a sample that stands for the last `seconds` to `pending`. Returns the site's values,
    /// for comparison with the next sample.
    pub fn sample_history(
        &self,
        pending: &mut History,
        samples: &Samples,
        now: &Timestamp,
        seconds: u64,
    ) -> [u64; 8] {
        let mut rows = self.history_rows(samples);
        for sums in rows.values_mut() {
            // A node that has failed still holds its GPUs until its attempts have ended.
            if sums[GPUS] > 0 {
                sums[GPUS] = sums[GPUS].max(sums[ALLOCATED]);
            }
        }
        let site = rows.entry(SITE).or_default();
        site[SECONDS] = 1;
        let site = *site;
        // Resources that have a series keep it when there are too many.
        for name in self.history.series.keys() {
            if let Some(created) = self.created(name) {
                pending.reserve(name, created);
            }
        }
        for (name, sums) in rows.iter().filter(|(_, it)| **it != Sums::default()) {
            if let Some(created) = self.created(name) {
                let sums = sums.map(|value| value.saturating_mul(seconds));
                pending.add(name, created, now.seconds, &sums);
            }
        }
        pending.trim();
        site
    }

    /// The present values, by resource name.
    fn history_rows(&self, samples: &Samples) -> BTreeMap<&str, Sums> {
        let mut rows: BTreeMap<&str, Sums> = BTreeMap::new();
        let running = |sum: &Sum| sum.jobs - sum.queued - sum.over;
        for name in self.workspaces.keys() {
            let mut sums = Sums::default();
            if let Some(runs) = self.indexes.runs.by_workspace().get(name.as_str()) {
                (sums[ALLOCATED], sums[RUNNING]) = (runs.gpus, running(runs));
            }
            sums[QUEUED] = self.indexes.waiting.get(name).map_or(0, |it| it.len()) as u64;
            history::add(rows.entry(SITE).or_default(), &sums);
            rows.insert(name, sums);
        }
        for name in self.clusters.keys() {
            let sums = rows.entry(name).or_default();
            let users = self.indexes.runs.on(name);
            for runs in users.into_iter().flat_map(BTreeMap::values) {
                sums[ALLOCATED] += runs.gpus;
                sums[RUNNING] += running(runs);
            }
            let unfinished = self.indexes.unfinished.get(name).map_or(0, |it| it.len());
            sums[QUEUED] = (unfinished as u64).saturating_sub(sums[RUNNING]);
        }
        for node in self.nodes.values() {
            if !matches!(node.state(), NodeState::Lost | NodeState::Unusable) {
                let cluster = self.clusters.get(&node.cluster).into_iter();
                let users = cluster.flat_map(|it| {
                    let shared = it.shared_with.iter().map(String::as_str);
                    shared.chain([it.name.as_str(), workspace_of(&it.name)])
                });
                for name in users.chain([SITE]) {
                    rows.entry(name).or_default()[GPUS] += u64::from(capacity::gpu_count(node));
                }
            }
        }
        for node in samples.0.keys() {
            for name in self.holders(node) {
                let Some(job) = self.jobs.open(name) else {
                    continue;
                };
                let mut sums = Sums::default();
                for gpu in samples.of(node, job).into_iter().flat_map(|it| &it.gpus) {
                    sums[MEASURED] += 1;
                    sums[IDLE] += u64::from(gpu.busy_percent == 0);
                    sums[PERCENT] += u64::from(gpu.busy_percent.min(100));
                }
                for name in [SITE, workspace_of(name), cluster_of(job)] {
                    history::add(rows.entry(name).or_default(), &sums);
                }
            }
        }
        rows
    }

    /// The history of the resources with these names between two times in seconds, including the
    /// `pending` samples.
    pub fn usage_history(
        &self,
        names: &[String],
        pending: &History,
        (from, to): (i64, i64),
        now: &Timestamp,
    ) -> UsageHistory {
        let age = now.seconds.saturating_sub(from);
        let covers = |(step, count): &(u32, usize)| age <= i64::from(*step) * *count as i64;
        let tier = TIERS.iter().position(covers).unwrap_or(TIERS.len() - 1);
        let step = i64::from(TIERS[tier].0);
        let both = |name: &str, created: i64| -> Vec<&Series> {
            let found = [&self.history, pending].map(|it| it.series.get(name));
            let found = found.into_iter().flatten().map(|it| &**it);
            found.filter(|it| it.complete_since >= created).collect()
        };
        let sums_at = |series: &[&Series], time: i64| {
            let mut sums = Sums::default();
            for found in series.iter().filter_map(|it| it.tiers[tier].get(&time)) {
                history::add(&mut sums, found);
            }
            sums
        };
        let site = both(SITE, 0);
        let times = site.iter().flat_map(|it| it.tiers[tier].keys().copied());
        let times: BTreeSet<i64> = times
            .filter(|time| time.saturating_add(step) > from && *time < to)
            .collect();
        let series = names.iter().filter_map(|name| {
            let created = self.created(name)?;
            let own = both(name, created);
            let stored = self.history.series.get(name).map(|it| it.complete_since);
            let incomplete_until = self.history.incomplete_until.max(pending.incomplete_until);
            let since = stored.unwrap_or(incomplete_until);
            let is_known = |time: &&i64| {
                if since > created && name != SITE {
                    **time >= since
                } else {
                    time.saturating_add(step) > created
                }
            };
            let times = times.iter().skip(times.len().saturating_sub(TIERS[tier].1));
            let points = times
                .filter(is_known)
                .map(|time| point(*time, sums_at(&site, *time)[SECONDS], &sums_at(&own, *time)));
            Some(UsageSeries {
                name: name.clone(),
                points: points.collect(),
            })
        });
        UsageHistory {
            step: Some(duration::from_seconds(step)),
            series: series.collect(),
        }
    }
}

fn point(time: i64, seconds: u64, sums: &Sums) -> UsageHistoryPoint {
    let mean = |place: usize| sums[place] as f64 / seconds.max(1) as f64;
    UsageHistoryPoint {
        time: Some(time::from_seconds(time)),
        sampled_seconds: u32::try_from(seconds).unwrap_or(u32::MAX),
        gpus: mean(GPUS),
        allocated_gpus: mean(ALLOCATED),
        measured_gpus: mean(MEASURED),
        idle_gpus: mean(IDLE),
        gpu_percent: (sums[MEASURED] > 0).then(|| sums[PERCENT] as f64 / sums[MEASURED] as f64),
        running_jobs: mean(RUNNING),
        queued_jobs: mean(QUEUED),
    }
}
