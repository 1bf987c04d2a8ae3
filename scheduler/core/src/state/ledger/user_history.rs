//! Each user's recent usage and run times, for queue order and for estimates.
//!
//! The values are integers derived only from the ledger's records, so a scheduler that loads a
//! snapshot gets the same values as a scheduler that applied the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{Ledger, Moment, Record, nanoseconds};
use crate::model::job::workspace_of;

/// Latest attempts of one size by which the next one is judged.
const KEPT: usize = 9;
/// GPU-time is added up by the hour in which its attempt ended.
const HOUR_S: i64 = 3600;
/// Half-lives after which GPU-time is forgotten: less than a hundredth is left.
const FORGOTTEN: i64 = 7;

/// By workspace and user.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UserHistories(BTreeMap<String, BTreeMap<Arc<str>, UserHistory>>);

/// Of one user.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UserHistory {
    /// GPU × ns of the attempts that ended in each hour. An attempt without GPUs counts as one GPU.
    had: BTreeMap<i64, u128>,
    /// The latest attempts, by how many GPUs they held.
    took: BTreeMap<u32, Latest>,
}

/// Attempts that ended last.
#[derive(Debug, Clone, Default, PartialEq)]
struct Latest {
    /// End and seconds of each, oldest first.
    attempts: VecDeque<(Moment, i64)>,
    /// Seconds of all.
    seconds: i64,
    /// Seconds of the longest.
    longest: i64,
}

/// Seconds that a user's latest attempts of one size ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RunTimes {
    pub(crate) mean: i64,
    pub(crate) longest: i64,
}

impl Latest {
    fn add(&mut self, end: Moment, seconds: i64) {
        // As the ledger has it: after those that ended at the same time.
        let place = self.attempts.partition_point(|(other, _)| *other <= end);
        self.attempts.insert(place, (end, seconds));
        self.seconds = self.seconds.saturating_add(seconds);
        if self.attempts.len() > KEPT
            && let Some((_, seconds)) = self.attempts.pop_front()
        {
            self.seconds = self.seconds.saturating_sub(seconds);
        }
        self.longest = self.attempts.iter().map(|it| it.1).max().unwrap_or(0);
    }
}

impl UserHistories {
    /// Of all records.
    pub(crate) fn of(ledger: &Ledger) -> Self {
        let mut user_histories = Self::default();
        for record in ledger.from(0) {
            user_histories.add(record);
        }
        user_histories
    }

    /// Counts a record that has just been written into the ledger.
    pub(crate) fn add(&mut self, record: &Record) {
        let workspace = workspace_of(&record.job);
        if !self.0.contains_key(workspace) {
            self.0.insert(workspace.to_owned(), BTreeMap::new());
        }
        let Some(users) = self.0.get_mut(workspace) else {
            return;
        };
        let history = users.entry(Arc::clone(&record.user)).or_default();
        let gpus = record.charged_gpus();
        let charged = nanoseconds(record.start, record.end) * u128::from(gpus.max(1));
        *history
            .had
            .entry(record.end.0.div_euclid(HOUR_S))
            .or_default() += charged;
        if record.interrupted {
            return;
        }
        let seconds = record.end.0.saturating_sub(record.start.0);
        let latest = history.took.entry(gpus).or_default();
        latest.add(record.end, seconds);
    }

    /// A user's history; `None` if none of their jobs ended recently.
    pub(crate) fn history(&self, workspace: &str, user: &str) -> Option<&UserHistory> {
        self.0.get(workspace)?.get(user)
    }
}

impl UserHistory {
    /// GPU-seconds that the user had, each halved for every `half_life` seconds since its attempt
    /// ended.
    pub(crate) fn gpu_seconds(&self, now: i64, half_life: i64) -> f64 {
        let first = now.saturating_sub(half_life.saturating_mul(FORGOTTEN));
        let hours = self.had.range(first.div_euclid(HOUR_S)..);
        let left_after = |seconds: i64| (-(seconds as f64) / half_life as f64).exp2();
        let of_an_hour = left_after(HOUR_S);
        // Mostly an hour after the other: then a product is enough.
        let mut last: Option<(i64, f64)> = None;
        hours
            .rev()
            .map(|(hour, gpu_ns)| {
                let age = now.saturating_sub(hour.saturating_mul(HOUR_S)).max(0);
                let left = match last {
                    Some((later, left)) if later == hour + 1 && age > HOUR_S => left * of_an_hour,
                    _ => left_after(age),
                };
                last = Some((*hour, left));
                *gpu_ns as f64 / 1e9 * left
            })
            .sum()
    }

    /// Of the user's latest attempts with so many GPUs; with the next smaller or larger number if
    /// there were none.
    pub(crate) fn run_times(&self, gpus: u32) -> Option<RunTimes> {
        let (_, latest) = self
            .took
            .range(..=gpus)
            .next_back()
            .or_else(|| self.took.range(gpus..).next())?;
        let count = i64::try_from(latest.attempts.len()).ok()?;
        Some(RunTimes {
            mean: latest.seconds.checked_div(count)?,
            longest: latest.longest,
        })
    }
}
