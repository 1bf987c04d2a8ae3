//! Records in the ledger what attempts used, and adds what running attempts have used so far.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::store::v1::DropUsage;
use trainyard_proto::v1::Attempt;

use crate::model::attempt::is_vacant;
use crate::model::capacity;
use crate::model::job::period;
use crate::state::State;
use crate::state::ledger::{Moment, Record, UserHistories, moment};

impl State {
    /// Writes the latest attempt of a job, which has ended just now, into the ledger.
    pub(crate) fn record_usage(&mut self, name: &str) {
        let Some(job) = self.jobs.lean(name) else {
            return;
        };
        let Some(attempt) = job.attempts.last() else {
            return;
        };
        let end = moment(attempt.end_time.as_ref());
        let (start, gpus, milli_nodes) = self.held(attempt);
        let user = job.user.clone();
        let Some(job) = self.jobs.key(name) else {
            return;
        };
        let user = self.usage.user(&user);
        let record = Record {
            job,
            user,
            start,
            end: end.max(start),
            gpus,
            milli_nodes,
        };
        self.usage.push(record.clone());
        self.indexes.spent.add(&self.usage, &record);
        self.indexes.user_histories.add(&record);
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

    /// GPU-hours of the present period of this length, by workspace. `live`: what [`State::live_usage`] gives for `now`.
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

    /// What attempts that have not ended have used so far.
    pub(crate) fn live_usage(&self, now: &Timestamp) -> Vec<Record> {
        let now = (now.seconds, now.nanos);
        self.indexes
            .runs
            .names()
            .filter_map(|name| {
                let job = self.jobs.open(name)?;
                let (start, gpus, milli_nodes) = self.held(job.attempts.last()?);
                Some(Record {
                    job: self.jobs.key(name)?,
                    user: job.user.as_str().into(),
                    start,
                    end: now.max(start),
                    gpus,
                    milli_nodes,
                })
            })
            .collect()
    }

    /// Since when, how many GPUs, and thousandths of nodes. A part of a node that is gone counts as a whole one.
    fn held(&self, attempt: &Attempt) -> (Moment, u32, u32) {
        let mut gpus: u32 = 0;
        let mut milli_nodes: u32 = 0;
        for part in attempt.nodes.iter().filter(|part| !is_vacant(part)) {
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
        (moment(attempt.start_time.as_ref()), gpus, milli_nodes)
    }
}
