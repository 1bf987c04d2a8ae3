//! Selects the files of finished attempts to remove in order to free disk space: logs, working
//! directories, and the records that locate them.
//!
//! Each kind has its own limit. A log that was removed here can still be read from the job's
//! stdouterr directory for as long as the record exists.
//!
//! Pure except for [`spooled_bytes`]: these functions select, and the supervisor deletes. An
//! unfinished attempt is never selected.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::layout::AttemptKey;
use crate::node::disk::{Amount, Space};

/// Ended attempts whose logs are kept at most, whatever their size.
pub(super) const LOGS_MAX: usize = 1_000;
/// Ended attempts that are known at most.
pub(super) const RECORDS_MAX: usize = 10_000;
/// Working directories without new files that are kept at most, and their bytes.
pub(super) const UNCHANGED_MAX: usize = 100;
pub(super) const UNCHANGED_BYTES: u64 = 10 << 30;

/// An attempt that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ended {
    /// Which.
    pub key: AttemptKey,
    /// Epoch: the higher, the later.
    pub epoch: u64,
    /// Bytes of its logs; `None`: they are gone.
    pub log_bytes: Option<u64>,
    /// Bytes left in its working directory; `None`: nothing is.
    pub left_bytes: Option<u64>,
    /// Whether the tasks created or changed none of those files.
    pub is_unchanged: bool,
}

impl Ended {
    /// Bytes left in its working directory, if that has results.
    pub(super) fn result_bytes(&self) -> Option<u64> {
        self.left_bytes.filter(|_| !self.is_unchanged)
    }
}

/// How much may stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of logs.
    pub log_bytes: u64,
    /// Bytes in working directories.
    pub left_bytes: u64,
    /// A disk is short of room when less than one part in so many is free, and files are then
    /// removed until twice as much is. 0: none ever is.
    pub free_part: u64,
}

/// When the choice is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// An attempt has finished. Its files stay until the next one starts, whatever their size.
    End,
    /// An attempt starts.
    Begin,
}

/// What is to be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Surplus {
    /// Attempts whose logs go.
    pub logs: Vec<AttemptKey>,
    /// Attempts whose working directories go.
    pub left: Vec<AttemptKey>,
    /// Attempts of which everything goes.
    pub records: Vec<AttemptKey>,
}

/// Picks the oldest that are too many or too much. One that alone is larger than the limit goes
/// alone: others need not suffer for it.
#[must_use]
pub(super) fn surplus(ended: &[Ended], limits: Limits, moment: Trigger) -> Surplus {
    let mut newest_first: Vec<&Ended> = ended.iter().collect();
    newest_first.sort_by(|a, b| b.epoch.cmp(&a.epoch).then_with(|| b.key.cmp(&a.key)));
    let mut logs = Budget::new(limits.log_bytes, LOGS_MAX);
    let mut results = Budget::new(limits.left_bytes, RECORDS_MAX);
    let (mut surplus, mut records) = (Surplus::default(), 0);
    let mut unchanged = Vec::new();
    for (position, attempt) in newest_first.into_iter().enumerate() {
        let is_last = position == 0 && moment == Trigger::End;
        let keeps_results = attempt
            .result_bytes()
            .is_some_and(|bytes| results.take(bytes) || is_last);
        // Attempts without results never push out the record of one with results.
        records += usize::from(!keeps_results);
        if !keeps_results && records > RECORDS_MAX {
            surplus.records.push(attempt.key.clone());
            continue;
        }
        if attempt.log_bytes.is_some_and(|bytes| !logs.take(bytes)) {
            surplus.logs.push(attempt.key.clone());
        }
        match attempt.left_bytes {
            Some(bytes) if attempt.is_unchanged => unchanged.push((attempt, bytes)),
            Some(_) if !keeps_results => surplus.left.push(attempt.key.clone()),
            Some(_) | None => {}
        }
    }
    // They get the space that results leave free.
    let mut room = Budget::new(results.bytes.min(UNCHANGED_BYTES), UNCHANGED_MAX);
    unchanged.retain(|(_, bytes)| !room.take(*bytes));
    surplus
        .left
        .extend(unchanged.iter().map(|(attempt, _)| attempt.key.clone()));
    surplus
}

/// Picks what goes from a full disk: working directories that are expendable or beyond the limit.
/// Once none is left, the largest logs, if they hold the bytes that are lacking.
#[must_use]
pub(super) fn for_full_disk(
    ended: &[Ended],
    limits: Limits,
    lacking_bytes: u64,
    is_expendable: impl Fn(&AttemptKey) -> bool,
) -> Surplus {
    let mut picked = surplus(ended, limits, Trigger::Begin);
    let kept = ended.iter().filter(|attempt| attempt.left_bytes.is_some());
    let expendable = kept
        .filter(|attempt| attempt.is_unchanged || is_expendable(&attempt.key))
        .map(|attempt| &attempt.key);
    picked.left.extend(expendable.cloned());
    if picked != Surplus::default() {
        return picked;
    }
    let logs = ended.iter().filter_map(|it| Some((it.log_bytes?, &it.key)));
    let mut logs: Vec<(u64, &AttemptKey)> = logs.collect();
    logs.sort_unstable();
    let mut lacking = lacking_bytes;
    while lacking > 0 {
        let Some((bytes, key)) = logs.pop() else {
            return Surplus::default();
        };
        picked.logs.push(key.clone());
        lacking = lacking.saturating_sub(bytes);
    }
    picked
}

/// What still fits a limit.
struct Budget {
    most_bytes: u64,
    bytes: u64,
    places: usize,
}

impl Budget {
    fn new(bytes: u64, places: usize) -> Budget {
        Budget {
            most_bytes: bytes,
            bytes,
            places,
        }
    }

    fn take(&mut self, bytes: u64) -> bool {
        if bytes > self.most_bytes || self.places == 0 {
            return false;
        }
        match self.bytes.checked_sub(bytes) {
            Some(rest) => {
                (self.bytes, self.places) = (rest, self.places - 1);
                true
            }
            // All older ones go as well: gaps in the history would only puzzle.
            None => {
                self.places = 0;
                false
            }
        }
    }
}

/// What a disk lacks to have `parts` times [`Limits::free_part`] free; `None`: nothing.
#[must_use]
pub(super) fn lacking(space: &Space, limits: Limits, parts: u64) -> Option<Amount> {
    let lacks = |total: u64, free: u64| {
        let part = total.checked_div(limits.free_part).unwrap_or(0);
        part.saturating_mul(parts).saturating_sub(free)
    };
    let lacking = Amount {
        bytes: lacks(space.total.bytes, space.free.bytes),
        files: lacks(space.total.files, space.free.files),
    };
    (lacking != Amount::default()).then_some(lacking)
}

/// How many of these results, oldest first, hold what is lacking. `None`: not even all of them.
#[must_use]
pub(super) fn enough(sizes: &[Amount], mut lacking: Amount) -> Option<usize> {
    let last = sizes.iter().position(|size| {
        lacking.bytes = lacking.bytes.saturating_sub(size.bytes);
        lacking.files = lacking.files.saturating_sub(size.files);
        lacking == Amount::default()
    });
    last.map(|last| last + 1)
}

/// Bytes of the files directly in a spool directory, on the agent's own disk; `None` where there is
/// none.
#[must_use]
pub(crate) fn spooled_bytes(dir: &Path) -> Option<u64> {
    let entries = std::fs::read_dir(dir).ok()?;
    let sizes = entries
        .flatten()
        .filter_map(|entry| entry.metadata().ok())
        // Parts of long logs are on the share alone.
        .map(|metadata| metadata.len().min(metadata.blocks() * 512));
    Some(sizes.sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Epoch, bytes of logs, bytes left.
    fn ended(attempts: &[(u64, u64, Option<u64>)]) -> Vec<Ended> {
        attempts
            .iter()
            .map(|(epoch, log_bytes, left_bytes)| Ended {
                key: AttemptKey {
                    uid: format!("job{epoch}"),
                    attempt: 1,
                },
                epoch: *epoch,
                log_bytes: Some(*log_bytes),
                left_bytes: *left_bytes,
                is_unchanged: false,
            })
            .collect()
    }

    fn names(keys: Vec<AttemptKey>) -> Vec<String> {
        keys.into_iter().map(|key| key.uid).collect()
    }

    fn picked(attempts: &[Ended], bytes: u64, moment: Trigger) -> Surplus {
        let limits = Limits {
            log_bytes: bytes,
            left_bytes: bytes,
            free_part: 0,
        };
        surplus(attempts, limits, moment)
    }

    #[test]
    fn the_oldest_logs_go_first_and_one_that_is_too_large_goes_alone() {
        let logs = |attempts: &[(u64, u64)], bytes: u64| {
            let attempts: Vec<_> = attempts.iter().map(|(e, b)| (*e, *b, None)).collect();
            names(picked(&ended(&attempts), bytes, Trigger::End).logs)
        };
        assert_eq!(
            logs(&[(3, 40), (1, 40), (2, 40)], 120),
            Vec::<String>::new()
        );
        assert_eq!(logs(&[(3, 40), (1, 40), (2, 40)], 100), ["job1"]);
        assert_eq!(logs(&[(3, 40), (1, 10), (2, 70)], 100), ["job2", "job1"]);
        assert_eq!(logs(&[(3, 10), (2, 1_000), (1, 10)], 100), ["job2"]);
    }

    #[test]
    fn numbers_are_limited_too_and_the_record_outlives_the_log() {
        let many: Vec<_> = (1..=RECORDS_MAX as u64 + 2)
            .map(|epoch| (epoch, 0, None))
            .collect();
        let surplus = picked(&ended(&many), 1, Trigger::End);
        assert_eq!(names(surplus.records), ["job2", "job1"]);
        assert_eq!(surplus.logs.len(), RECORDS_MAX - LOGS_MAX);
    }

    #[test]
    fn a_full_disk_costs_expendable_directories_first_and_logs_only_if_that_helps() {
        let limits = Limits {
            log_bytes: 1_000,
            left_bytes: 100,
            free_part: 0,
        };
        let picked = |attempts: &[(u64, u64, Option<u64>)], lacking| {
            let surplus = for_full_disk(&ended(attempts), limits, lacking, |key| key.uid == "job2");
            (names(surplus.left).join(" "), names(surplus.logs).join(" "))
        };
        let all = [(3, 50, Some(500)), (2, 9, Some(10)), (1, 30, Some(60))];
        assert_eq!(picked(&all, 60), ("job3 job2".to_owned(), String::new()));
        let rest = [(3, 50, None), (2, 9, None), (1, 30, Some(60))];
        assert_eq!(picked(&rest, 60), (String::new(), "job3 job1".to_owned()));
        assert_eq!(picked(&rest, 90), (String::new(), String::new()));
    }

    #[test]
    fn the_last_jobs_files_stay_until_the_next_job_starts() {
        let attempts = ended(&[(3, 0, Some(500)), (2, 0, Some(60)), (1, 0, Some(60))]);
        let left = |moment| names(picked(&attempts, 100, moment).left);
        assert_eq!(left(Trigger::End), ["job1"]);
        assert_eq!(left(Trigger::Begin), ["job3", "job1"]);
    }

    #[test]
    fn without_a_limit_results_go_only_until_a_tenth_is_free() {
        let models = ended(&[(2, 0, Some(11 << 30)), (1, 0, Some(900 << 30))]);
        assert_eq!(picked(&models, u64::MAX, Trigger::Begin).left, []);

        let limits = Limits {
            log_bytes: 0,
            left_bytes: u64::MAX,
            free_part: 20,
        };
        let bytes = |bytes| Amount { bytes, files: 0 };
        let disk = |free| Space {
            free: bytes(free),
            total: bytes(1_000),
            ..Space::default()
        };
        assert_eq!(lacking(&disk(50), limits, 1), None);
        assert_eq!(lacking(&disk(40), limits, 1), Some(bytes(10)));
        let to_a_tenth = lacking(&disk(40), limits, 2).unwrap();
        assert_eq!(enough(&[bytes(30); 5], to_a_tenth), Some(2));
        assert_eq!(enough(&[bytes(10); 5], to_a_tenth), None);
    }

    #[test]
    fn results_outlast_any_number_of_attempts_without_results() {
        let later = (2..RECORDS_MAX as u64 + 500).map(|epoch| (epoch, 0, Some(10)));
        let mut attempts = ended(&[(1, 0, Some(60))]);
        attempts.extend(ended(&later.collect::<Vec<_>>()));
        attempts[1..]
            .iter_mut()
            .for_each(|it| it.is_unchanged = true);
        let surplus = picked(&attempts, 100, Trigger::End);
        let gone = names([surplus.left, surplus.records].concat());
        assert!(!gone.contains(&"job1".to_owned()));
        assert_eq!(
            attempts.len() - gone.len(),
            5,
            "four fit beside the results"
        );

        let small: Vec<_> = (1..=500).map(|epoch| (epoch, 0, Some(1))).collect();
        assert_eq!(picked(&ended(&small), 500, Trigger::End).left, []);
    }
}
