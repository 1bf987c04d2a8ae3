//! Computes until when the nodes of a cluster are busy. A plan needs this to reserve nodes for
//! waiting jobs, and looks only as far ahead as those jobs require.

use std::collections::{BTreeMap, HashMap};

use foldhash::fast::FixedState;
use trainyard_proto::v1::EstimateBasis;

use crate::model::capacity::Part;
use crate::model::run_time::EarlierJobs;
use crate::state::State;
use crate::state::index::fleet::{Fleet, FleetNode};
use crate::state::ledger::RunTimes;

/// No time is late enough.
pub(crate) const NEVER: i64 = i64::MAX;

/// Seconds that are looked ahead at first. If that is not enough, it is so many times as far again
/// and again.
const FIRST_S: i64 = 900;
const FURTHER: i64 = 4;

/// When the nodes of a cluster become free. Times are seconds, and a node is identified by its
/// index in the fleet.
#[derive(Debug, Clone)]
pub(crate) struct Availability<'a> {
    state: &'a State,
    workspace: &'a str,
    fleet: &'a Fleet,
    now: i64,
    learned: RunTimeCache,
    /// Ends up to a time, in order, with their nodes.
    ends: Vec<(i64, usize)>,
    until: i64,
    /// Later ones of jobs without a time limit, in no order.
    later: Vec<(i64, usize)>,
    /// What runs on the nodes that have been asked for, on each the first to end first.
    on: Vec<End>,
    /// The range of each node's entries.
    spans: Vec<(u32, u32)>,
    /// When nodes are free, by part.
    free: BTreeMap<Part, FreeNodes>,
}

/// The expected end of an attempt on one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct End {
    pub(crate) at: i64,
    pub(crate) part: Part,
    pub(crate) basis: EstimateBasis,
    /// Its place among what the node's berth holds.
    pub(crate) held: u32,
}

/// The nodes that could take such a part first if nothing were kept of them, in order, with the
/// time from which on they could.
#[derive(Debug, Clone)]
struct FreeNodes {
    times: Vec<(i64, usize)>,
    /// Ends that have been looked at.
    read: usize,
}

impl<'a> Availability<'a> {
    pub(crate) fn new(state: &'a State, workspace: &'a str, fleet: &'a Fleet, now: i64) -> Self {
        let mut ahead = Self {
            state,
            workspace,
            fleet,
            now,
            learned: RunTimeCache::default(),
            ends: Vec::new(),
            until: i64::MIN,
            later: Vec::new(),
            on: Vec::new(),
            spans: vec![(0, 0); fleet.fleet_nodes().len()],
            free: BTreeMap::new(),
        };
        for (ends, starts) in fleet.end_times().others() {
            let learned = |earlier: &EarlierJobs| ahead.learned.of(state, workspace, earlier);
            let foreseen = ends.estimate(now, learned);
            let ends = starts.iter();
            let ends = ends.map(|(start, place)| (foreseen.end(*start, now).0, *place));
            ahead.later.extend(ends);
        }
        ahead
    }

    /// Puts more of the ends in order. Returns whether there were any left.
    fn look_further(&mut self) -> bool {
        let end_times = self.fleet.end_times();
        let is_over = self.later.is_empty() && end_times.limited(self.until).next().is_none();
        if is_over || self.until == NEVER {
            return false;
        }
        let looked = self.until.saturating_sub(self.now);
        let next = looked.saturating_mul(FURTHER).max(FIRST_S);
        let until = self.now.saturating_add(next);
        let known = self.ends.len();
        let limited = end_times.limited(self.until);
        let limited = limited.take_while(|(at, _)| *at <= until);
        // Those over their time end at once.
        let soonest = self.now.saturating_add(1);
        self.ends
            .extend(limited.map(|(at, place)| (at.max(soonest), place)));
        self.later.retain(|end| {
            if end.0 <= until {
                self.ends.push(*end);
            }
            end.0 > until
        });
        if let Some(new) = self.ends.get_mut(known..) {
            new.sort_unstable();
        }
        self.until = until;
        true
    }

    /// Learns what runs on a node, for [`Availability::on`].
    pub(crate) fn ask(&mut self, place: usize) {
        let (Some(fleet_node), Some((0, 0))) = (
            self.fleet.fleet_nodes().get(place),
            self.spans.get(place).copied(),
        ) else {
            return;
        };
        let first = self.on.len();
        for (held, place) in fleet_node.held.iter().zip(0..) {
            let learned =
                |earlier: &EarlierJobs| self.learned.of(self.state, self.workspace, earlier);
            let (at, basis) = held.run.end(self.now, learned);
            self.on.push(End {
                at,
                part: held.part,
                basis,
                held: place,
            });
        }
        if let Some(new) = self.on.get_mut(first..) {
            new.sort_unstable_by_key(|end| end.at);
        }
        if let Some(span) = self.spans.get_mut(place) {
            let index = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
            *span = (index(first), index(self.on.len()));
        }
    }

    /// What runs on a node that has been asked for, the first to end first.
    pub(crate) fn on(&self, place: usize) -> &[End] {
        let (first, end) = self.spans.get(place).copied().unwrap_or_default();
        let index = |index: u32| usize::try_from(index).unwrap_or(usize::MAX);
        self.on.get(index(first)..index(end)).unwrap_or_default()
    }

    /// The nodes that could take such a part first, by what runs alone, in order: `count` of those
    /// that are `open` at least if there are so many, and all that can as early as the last of
    /// them. `room`: nodes that have such a part left.
    pub(crate) fn free_first(
        &mut self,
        part: Part,
        count: usize,
        open: impl Fn(usize) -> bool,
        room: impl FnOnce() -> Vec<usize>,
    ) -> Vec<(i64, usize)> {
        let mut free = self.free.remove(&part).unwrap_or_else(|| {
            let mut free: Vec<(i64, usize)> = Vec::new();
            let fits = room()
                .into_iter()
                .filter(|place| self.fits_beside_all(part, *place));
            free.extend(fits.map(|place| (self.now, place)));
            free.sort_unstable();
            FreeNodes {
                times: free,
                read: 0,
            }
        });
        let mut found = free.times.iter().filter(|(_, place)| open(*place)).count();
        while found < count {
            let Some((at, _)) = self.ends.get(free.read).copied() else {
                if self.look_further() {
                    continue;
                }
                break;
            };
            let mut last = None;
            while let Some((_, place)) = self.ends.get(free.read).copied().filter(|end| end.0 == at)
            {
                free.read += 1;
                // Several jobs may end there at once.
                if last.replace(place) != Some(place)
                    && open(place)
                    && self.free_from(part, place) == at
                {
                    free.times.push((at, place));
                    found += 1;
                }
            }
        }
        let open = free.times.iter().filter(|(_, place)| open(*place));
        let first = open.copied().collect();
        self.free.insert(part, free);
        first
    }

    /// Whether there is such a part beside all that runs on a node.
    fn fits_beside_all(&self, part: Part, place: usize) -> bool {
        let fleet_node = self.fleet.fleet_nodes().get(place);
        fleet_node.is_some_and(|FleetNode { size, held, .. }| {
            if part.whole_node {
                held.is_empty()
            } else {
                let sum = held.iter().map(|held| held.part).fold(part, Part::and);
                !sum.whole_node && sum.is_within(*size)
            }
        })
    }

    fn free_from(&mut self, part: Part, place: usize) -> i64 {
        self.ask(place);
        let size = self
            .fleet
            .fleet_nodes()
            .get(place)
            .map(|fleet_node| fleet_node.size);
        free_from(part, size.unwrap_or_default(), self.on(place), self.now)
    }
}

fn free_from(part: Part, size: Part, ends: &[End], now: i64) -> i64 {
    if part.whole_node {
        return ends.last().map_or(now, |end| end.at);
    }
    if !part.is_within(size) {
        return NEVER;
    }
    // From the last to end back to the one with which it is too much.
    let mut held = part;
    for end in ends.iter().rev() {
        held = held.and(end.part);
        if held.whole_node || !held.is_within(size) {
            return end.at;
        }
    }
    now
}

/// How long jobs take by user and GPUs. Very many ask, so that the usual way to hash would cost
/// more than the answer.
#[derive(Debug, Clone, Default)]
struct RunTimeCache(HashMap<(usize, u32), Option<RunTimes>, FixedState>);

impl RunTimeCache {
    fn of(&mut self, state: &State, workspace: &str, earlier: &EarlierJobs) -> Option<RunTimes> {
        let EarlierJobs { user, gpus, .. } = earlier;
        let learn = |workspace| {
            state
                .indexes
                .user_histories
                .history(workspace, user)?
                .run_times(*gpus)
        };
        if let Some(guest) = &earlier.workspace {
            return learn(guest);
        }
        // The same user is mostly the same text in memory.
        let key = (user.as_ptr().addr(), *gpus);
        *self.0.entry(key).or_insert_with(|| learn(workspace))
    }
}
