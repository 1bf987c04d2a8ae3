//! What an elastic attempt held at each time, so that it is charged for a node only while it has
//! that node.

use std::ops::Range;

use prost_types::Timestamp;
use trainyard_proto::v1::{AllocationPeriod, Attempt};
use trainyard_shared::text::time::ms_between;

/// Beyond this many periods, those with the same allocation are merged.
const KEPT: usize = 64;

/// Each period with its milliseconds from the start of the attempt. The last ends at `u64::MAX`.
/// Empty unless the attempt is elastic.
pub(crate) fn of(attempt: &Attempt) -> impl Iterator<Item = (Range<u64>, &AllocationPeriod)> {
    let periods = attempt.elastic.iter().flat_map(|history| &history.periods);
    periods.scan(0_u64, |start, period| {
        let end = match period.length_ms {
            0 => u64::MAX,
            length => start.saturating_add(length),
        };
        Some((std::mem::replace(start, end)..end, period))
    })
}

/// GPUs of all models.
pub(crate) fn gpus(period: &AllocationPeriod) -> u32 {
    period.gpus.values().copied().fold(0, u32::saturating_add)
}

/// Records that the attempt holds `allocation` from now on.
pub(crate) fn change(attempt: &mut Attempt, allocation: AllocationPeriod, now: &Timestamp) {
    // A new leader's clock may be behind.
    let elapsed = ms_between(&attempt.start_time.unwrap_or(*now), now);
    let since = of(attempt).last().map_or(0, |(range, _)| range.start);
    let Some(history) = &mut attempt.elastic else {
        return;
    };
    let periods = &mut history.periods;
    if let Some(last) = periods.last_mut() {
        last.length_ms = elapsed.saturating_sub(since);
    }
    periods.pop_if(|last| last.length_ms == 0);
    periods.pop_if(|last| is_same(last, &allocation));
    if periods.len() >= KEPT {
        merge_shortest(periods);
    }
    periods.push(allocation);
}

fn is_same(a: &AllocationPeriod, b: &AllocationPeriod) -> bool {
    a.milli_nodes == b.milli_nodes && a.gpus == b.gpus
}

/// Adds the shortest period that has an equal allocation to the nearest such period. The totals
/// stay exact, and the periods in between move by its length.
fn merge_shortest(periods: &mut Vec<AllocationPeriod>) {
    let pairs = (0..periods.len()).filter_map(|from| {
        let equal =
            (0..periods.len()).filter(|to| *to != from && is_same(&periods[from], &periods[*to]));
        let to = equal.min_by_key(|to| to.abs_diff(from))?;
        Some((periods[from].length_ms, from, to))
    });
    if let Some((length_ms, from, to)) = pairs.min() {
        periods[to].length_ms += length_ms;
        periods.remove(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::time::after_ms;

    #[test]
    fn any_number_of_changes_keeps_the_total_in_few_periods() {
        let mut rng = fastrand::Rng::with_seed(1);
        let start = Timestamp::default();
        let mut attempt = Attempt {
            start_time: Some(start),
            elastic: Some(Box::default()),
            ..Attempt::default()
        };
        let (mut now, mut expected) = (0, 0);
        for _ in 0..1_000 {
            let (nodes, length) = (rng.u32(1..6), rng.u64(..4).pow(9));
            let allocation = AllocationPeriod {
                milli_nodes: nodes,
                ..AllocationPeriod::default()
            };
            change(&mut attempt, allocation, &after_ms(&start, now));
            now += length;
            expected += length * u64::from(nodes);
            let used = of(&attempt)
                .map(|(ms, period)| (ms.end.min(now) - ms.start) * u64::from(period.milli_nodes));
            assert_eq!(used.sum::<u64>(), expected);
            assert!(of(&attempt).count() <= KEPT);
        }
    }
}
