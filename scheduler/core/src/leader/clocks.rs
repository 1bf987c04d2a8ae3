//! Decides which time a scheduler uses after its clock was set back ([`onwards`], [`SetBack`]), and
//! whether the leader may trust its clock when it removes old data.
//!
//! Data with a wrong timestamp still exists, but removed data is gone. So before anything is
//! removed because of its age:
//!
//! - With several schedulers, a majority that includes the leader must agree on the time
//!   ([`compare`]).
//! - A single scheduler can compare only with its own past ([`Pace`]). Time that passed while it
//!   was off, or that its clock skipped, may or may not be real. That time counts once the clock
//!   has run on for a day, which gives an administrator time to see the warning.
//!
//! Nothing here reads a clock.

use std::collections::BTreeMap;
use std::fmt;

use trainyard_shared::health::majority_clock;

/// Seconds by which two clocks may differ and still agree. A removal that early is harmless, and a
/// wrong time zone is still detected.
pub const TOLERANCE_S: i64 = 3_600;
/// Seconds by which a clock can be set back without the time going back.
const SMALL_STEP_S: i64 = 2;
/// How long a scheduler may be off without doubting its clock, and how long the clock must run
/// after a longer gap.
pub const DAY_S: i64 = 86_400;

/// Why nothing is removed because of its age.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Doubt {
    /// Too few schedulers have reported their time.
    Unheard {
        /// Members whose time is known, the leader included.
        heard: usize,
        /// A majority.
        needed: usize,
    },
    /// A majority shows the same time, and it is another.
    Differs {
        /// Members that differ, with the seconds that each is ahead of the leader.
        members: Vec<(String, i64)>,
    },
    /// The clock of a scheduler that is alone has gone further than time can be known to have
    /// passed.
    Leapt {
        /// The length of the gap in seconds.
        by_s: i64,
        /// Seconds until they count.
        left_s: i64,
    },
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Doubt::Unheard { heard, needed } => write!(
                f,
                "the clocks of {needed} schedulers are needed to confirm the time, but only {heard} reported; start the other schedulers"
            ),
            Doubt::Differs { members } => {
                f.write_str("the clocks of the schedulers differ: ")?;
                for (i, (member, ahead_s)) in members.iter().enumerate() {
                    let comma = if i > 0 { ", " } else { "" };
                    write!(f, "{comma}the clock of {member} is {}", apart(*ahead_s))?;
                }
                f.write_str("; correct the clock that differs from the majority")
            }
            Doubt::Leapt { by_s, left_s } => write!(
                f,
                "the clock jumped ahead by {} that this scheduler did not see pass; correct the clock if it is wrong, otherwise the \
                 new time is accepted in {}",
                length(*by_s),
                length(*left_s)
            ),
        }
    }
}

/// `3 days ahead of the leader's`.
fn apart(ahead_s: i64) -> String {
    let way = if ahead_s < 0 { "behind" } else { "ahead of" };
    format!("{} {way} the leader's", length(ahead_s))
}

/// Warnings by member id for the clocks that differ from the majority or, if there is none, from
/// the leader's. `ahead`: the seconds that each member, including the leader, is ahead of the
/// leader.
pub fn remarks(ahead: &BTreeMap<u64, i64>) -> BTreeMap<u64, String> {
    let tolerance = TOLERANCE_S.unsigned_abs();
    let majority = majority_clock(ahead.values().copied().collect(), tolerance);
    let remark = |(id, ahead_s): (&u64, &i64)| {
        let off_s = ahead_s.saturating_sub(majority.unwrap_or(0));
        let way = if off_s < 0 { "behind" } else { "ahead of" };
        let text = match majority {
            Some(_) => format!(
                "{} {way} the majority of the schedulers: correct it",
                length(off_s)
            ),
            None => format!("{}: check both clocks", apart(off_s)),
        };
        (off_s.unsigned_abs() > tolerance).then(|| (*id, format!("its clock is {text}")))
    };
    ahead.iter().filter_map(remark).collect()
}

fn length(seconds: i64) -> String {
    let seconds = seconds.unsigned_abs();
    for (unit, name) in [(86_400, "days"), (3_600, "hours"), (60, "minutes")] {
        if seconds >= 2 * unit {
            return format!("{} {name}", seconds / unit);
        }
    }
    format!("{seconds} seconds")
}

/// The time that a scheduler uses, as seconds and nanoseconds: its host's, or the time that it gave
/// out `last` if the host's clock was set back by a moment, so that small corrections leave the log
/// in order. A larger correction counts at once.
pub fn onwards(last: (i64, i32), host: (i64, i32)) -> (i64, i32) {
    if last.0.saturating_sub(host.0) > SMALL_STEP_S {
        host
    } else {
        last.max(host)
    }
}

/// Notices when the host's clock is set back. That is a correction or a new error, and only the
/// other schedulers can tell which. Until they do, and for as long as they disagree with the host,
/// the scheduler keeps the time from before the step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SetBack {
    /// By how much the host's clock was ahead of the monotonic clock when it was last read.
    lead_ms: Option<i64>,
    held_ms: i64,
}

impl SetBack {
    /// Takes a reading of both clocks. Returns the milliseconds to add to the host's.
    pub fn read(&mut self, host_ms: i64, monotonic_ms: i64) -> i64 {
        let lead_ms = host_ms.saturating_sub(monotonic_ms);
        let before_ms = self.lead_ms.replace(lead_ms).unwrap_or(lead_ms);
        let held_ms = (self.held_ms).saturating_add(before_ms.saturating_sub(lead_ms));
        self.held_ms = if held_ms > SMALL_STEP_S * 1_000 {
            held_ms
        } else {
            0
        };
        self.held_ms
    }

    /// Whether the time differs from the host's.
    pub fn is_held(&self) -> bool {
        self.held_ms > 0
    }

    /// Accepts the host's time, unless a majority of all voters, not counting this one, still has
    /// the earlier time. `others`: the seconds that each other voter is ahead of the held time, if
    /// it responded.
    pub fn settle(&mut self, others: &[Option<i64>]) {
        let is_near = |ahead_s: &&i64| ahead_s.unsigned_abs() <= SMALL_STEP_S.unsigned_abs();
        let agreeing = others.iter().flatten().filter(is_near).count();
        if agreeing * 2 <= others.len() + 1 {
            self.held_ms = 0;
        }
    }
}

/// Compares the leader's clock with those of the other members that vote: how many seconds each is
/// ahead, if it has said so.
pub fn compare(others: &[(String, Option<i64>)]) -> Result<(), Doubt> {
    let members = others.len() + 1;
    let needed = members / 2 + 1;
    let known: Vec<(String, i64)> = others
        .iter()
        .filter_map(|(member, ahead_s)| Some((member.clone(), (*ahead_s)?)))
        .collect();
    let heard = 1 + known.len();
    let differ: Vec<(String, i64)> = known
        .into_iter()
        .filter(|(_, ahead_s)| ahead_s.unsigned_abs() > TOLERANCE_S.unsigned_abs())
        .collect();
    if heard - differ.len() >= needed {
        Ok(())
    } else if differ.is_empty() {
        Err(Doubt::Unheard { heard, needed })
    } else {
        Err(Doubt::Differs { members: differ })
    }
}

/// Seconds to add to the leader's clock to get the time of the majority, given how far each other
/// member that answered is ahead. Of an even number of clocks the earlier middle one counts.
/// Differences of a few seconds are measurement error.
pub fn correction_s(others_ahead_s: impl IntoIterator<Item = i64>) -> i64 {
    let mut all: Vec<i64> = others_ahead_s.into_iter().chain([0]).collect();
    all.sort_unstable();
    let median = all.get((all.len() - 1) / 2).copied();
    median.filter(|s| s.unsigned_abs() > 5).unwrap_or(0)
}

/// How the clock of a scheduler that is alone has gone on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// The last time that was believed, and when that was by a clock that never leaps.
    believed: (i64, i64),
    /// A gap, and when it appeared.
    gap: Option<(i64, i64)>,
}

impl Pace {
    /// `believed_s` was the time when it was last looked at, perhaps in an earlier life; `now_s` is
    /// now by a clock that never leaps.
    pub fn new(believed_s: i64, now_s: i64) -> Self {
        Self {
            believed: (believed_s, now_s),
            gap: None,
        }
    }

    /// Looks at the clock.
    pub fn look(&mut self, clock_s: i64, now_s: i64) -> Result<(), Doubt> {
        let passed = now_s.saturating_sub(self.believed.1);
        let gap = clock_s.saturating_sub(self.believed.0.saturating_add(passed));
        let since = match self.gap {
            Some((known, since)) if near(known, gap) => since,
            _ => now_s,
        };
        let left_s = DAY_S - now_s.saturating_sub(since);
        if near(gap, 0) || left_s <= 0 {
            *self = Self::new(clock_s, now_s);
            return Ok(());
        }
        self.gap = Some((gap, since));
        // With a clock that is behind too little is removed, which can be made up for.
        if gap > 0 {
            Err(Doubt::Leapt { by_s: gap, left_s })
        } else {
            Ok(())
        }
    }

    /// The time to start from after a restart.
    pub fn believed_s(&self) -> i64 {
        self.believed.0
    }
}

fn near(a: i64, b: i64) -> bool {
    a.saturating_sub(b).unsigned_abs() <= DAY_S.unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn others(ahead_s: &[Option<i64>]) -> Vec<(String, Option<i64>)> {
        let name = |i| format!("members/{}", i + 2);
        ahead_s
            .iter()
            .enumerate()
            .map(|(i, s)| (name(i), *s))
            .collect()
    }

    const WRONG: Option<i64> = Some(-400 * DAY_S);

    #[test]
    fn the_majority_corrects_a_leader_but_one_follower_does_not() {
        assert_eq!(correction_s([-7_200, -7_201]), -7_200);
        assert_eq!(correction_s([7_200, 7_201]), 7_200);
        assert_eq!(correction_s([-7_200, 1]), 0);
        assert_eq!(correction_s([-7_200]), -7_200);
        assert_eq!(correction_s([7_200]), 0);
        assert_eq!(correction_s([-1, -1]), 0);
        assert_eq!(correction_s([]), 0);
    }

    #[test]
    fn the_clock_that_differs_from_the_majority_is_named() {
        let named = |ahead: &[i64]| -> Vec<String> {
            let found = remarks(&(1..).zip(ahead.iter().copied()).collect());
            found
                .iter()
                .map(|(id, text)| format!("{id}: {text}"))
                .collect()
        };
        let wrong = "its clock is 2 hours ahead of the majority of the schedulers: correct it";
        assert_eq!(named(&[0, -7_200, -7_201]), [format!("1: {wrong}")]);
        assert_eq!(named(&[0, 1, 7_201]), [format!("3: {wrong}")]);
        assert_eq!(
            named(&[0, 7_200]),
            ["2: its clock is 2 hours ahead of the leader's: check both clocks"]
        );
        assert!(named(&[0, 1, -1]).is_empty());
    }

    #[test]
    fn time_stands_still_for_a_small_correction_and_follows_any_other() {
        assert_eq!(onwards((9, 5), (9, 6)), (9, 6));
        assert_eq!(onwards((9, 5), (9, 4)), (9, 5));
        assert_eq!(onwards((SMALL_STEP_S, 5), (0, 0)), (SMALL_STEP_S, 5));
        for ahead_s in [SMALL_STEP_S + 1, 60, 600, 3_600, 3_601, 400 * DAY_S] {
            assert_eq!(onwards((ahead_s, 0), (0, 7)), (0, 7));
        }
    }

    #[test]
    fn a_clock_that_is_set_back_counts_unless_the_majority_has_the_earlier_time() {
        let set_back = || {
            let mut clock = SetBack::default();
            assert_eq!(clock.read(5_000_000, 0), 0);
            assert_eq!(clock.read(5_600_000, 1_000), 0, "a step forward counts");
            assert_eq!(clock.read(5_001_000, 2_000), 600_000);
            clock
        };
        let corrections: [&[Option<i64>]; 4] = [
            &[],
            &[Some(-600), Some(-601)],
            &[Some(0), None],
            &[Some(0), Some(1), Some(-600), Some(-600)],
        ];
        for others in corrections {
            let mut clock = set_back();
            clock.settle(others);
            assert_eq!(clock.read(5_002_000, 3_000), 0, "{others:?}");
        }
        let mut wrong = set_back();
        wrong.settle(&[Some(0), Some(-1)]);
        assert_eq!(wrong.read(5_002_000, 3_000), 600_000);
        assert_eq!(wrong.read(5_603_000, 4_000), 0, "the error was undone");
    }

    #[test]
    fn a_majority_with_the_same_time_is_enough() {
        for good in [
            vec![Some(0)],
            vec![Some(-TOLERANCE_S), None],
            vec![Some(TOLERANCE_S), WRONG],
            vec![Some(1), Some(2), None, WRONG],
        ] {
            assert_eq!(compare(&others(&good)), Ok(()), "{good:?}");
        }
    }

    #[test]
    fn a_leader_whose_clock_is_ahead_removes_nothing() {
        let doubt = compare(&others(&[WRONG, WRONG])).unwrap_err();
        let text = doubt.to_string();
        assert!(
            text.contains(
                "the clock of members/2 is 400 days behind the leader's, the clock of members/3"
            ),
            "{text}"
        );
        assert!(compare(&others(&[Some(TOLERANCE_S + 1), None])).is_err());
        assert!(compare(&others(&[WRONG])).is_err(), "two must agree");
    }

    #[test]
    fn nothing_is_removed_without_the_clocks_of_a_majority() {
        let (heard, needed) = (1, 2);
        let unheard = Err(Doubt::Unheard { heard, needed });
        assert_eq!(compare(&others(&[None, None])), unheard);
        assert_eq!(compare(&others(&[None])), unheard);
        let (heard, needed) = (2, 3);
        let unheard = Err(Doubt::Unheard { heard, needed });
        assert_eq!(compare(&others(&[Some(0), None, None, None])), unheard);
    }

    const T: i64 = 1_800_000_000;

    #[test]
    fn a_steady_clock_is_trusted() {
        let mut pace = Pace::new(T, 5);
        for hours in 0..100 {
            let later = hours * 3_600;
            assert_eq!(pace.look(T + later, 5 + later), Ok(()));
            assert_eq!(pace.believed_s(), T + later);
        }
    }

    #[test]
    fn a_leap_counts_after_a_day_of_running() {
        let leap = 400 * DAY_S;
        let mut pace = Pace::new(T, 0);
        let doubt = pace.look(T + leap, 0).unwrap_err();
        assert_eq!(
            doubt,
            Doubt::Leapt {
                by_s: leap,
                left_s: DAY_S
            }
        );
        assert_eq!(pace.believed_s(), T, "a restart begins anew");
        let almost = DAY_S - 1;
        assert!(pace.look(T + leap + almost, almost).is_err());
        assert_eq!(pace.look(T + leap + DAY_S, DAY_S), Ok(()));
        assert_eq!(pace.believed_s(), T + leap + DAY_S);
    }

    #[test]
    fn a_clock_that_is_set_right_ends_the_wait() {
        let mut pace = Pace::new(T, 0);
        assert!(pace.look(T + 400 * DAY_S, 10).is_err());
        assert_eq!(pace.look(T + 20, 20), Ok(()));
        assert!(
            pace.look(T + 300 * DAY_S, DAY_S).is_err(),
            "another leap waits anew"
        );
    }

    #[test]
    fn a_clock_that_is_behind_removes_too_little_and_is_not_believed_at_once() {
        let mut pace = Pace::new(T, 0);
        assert_eq!(pace.look(0, 10), Ok(()));
        assert_eq!(pace.believed_s(), T);
        assert_eq!(pace.look(T + 20, 20), Ok(()));
        assert_eq!(pace.look(i64::MIN, 30), Ok(()));
        assert!(pace.look(i64::MAX, 40).is_err());
    }
}
