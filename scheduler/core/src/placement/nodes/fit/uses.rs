//! What running and waiting jobs hold of each node over time, and whether another job fits beside
//! them.

use super::{FreeCapacity, Hold, Reservation, Use};
use crate::model::capacity::Part;
use crate::placement::nodes::availability::{Availability, End, NEVER};
use crate::placement::run_time::ExpectedRunTime;

impl<'a> FreeCapacity<'a> {
    pub(super) fn plan_use(&mut self, index: usize, planned: Use<'a>) {
        if let Some(spot) = self.spots.get_mut(index) {
            spot.is_planned = true;
            self.uses.entry(index).or_default().push(planned);
            if let Some(ahead) = &mut self.ahead {
                ahead.ask(index);
            }
        }
    }

    /// Learns until when running jobs hold their parts: to be called before the first reservation.
    pub(crate) fn look_ahead(&mut self, now: i64) {
        let Some(fleet) = self.fleet.filter(|_| self.ahead.is_none()) else {
            return;
        };
        let mut ahead = Availability::new(self.state, self.workspace, fleet, now);
        for index in self.uses.keys() {
            ahead.ask(*index);
        }
        self.ahead = Some(ahead);
    }

    /// Keeps the room for a job that waits.
    pub(crate) fn keep(&mut self, job: &'a str, reservation: &Reservation<'a>, hold: Hold) {
        for index in &reservation.spots {
            let kept = Use {
                job,
                part: reservation.part,
                from: reservation.from,
                until: reservation.from.saturating_add(reservation.length.expected),
                basis: reservation.basis.max(reservation.length.basis),
                hold,
            };
            self.plan_use(*index, kept);
            if hold == Hold::Claim {
                self.set_free(*index, Part::default());
            }
        }
    }

    /// All uses of a node.
    pub(super) fn uses_of(&self, index: usize) -> impl Iterator<Item = Use<'a>> {
        let runs = self.ahead.as_ref().map_or(&[][..], |ahead| ahead.on(index));
        let held = self
            .fleet_nodes
            .get(index)
            .map_or(&[][..], |fleet_node| &fleet_node.held);
        let job = |end: &End| held.get(usize::try_from(end.held).ok()?);
        let runs = runs.iter().map(move |end| Use {
            job: job(end).map_or("", |held| &held.run.job),
            part: end.part,
            // It has started already.
            from: i64::MIN,
            until: end.at,
            basis: end.basis,
            hold: Hold::Estimated,
        });
        runs.chain(self.uses.get(&index).into_iter().flatten().copied())
    }

    /// Uses of a node that start while a job of this length may still run that starts at `from`.
    pub(super) fn met(
        &self,
        index: usize,
        from: i64,
        length: ExpectedRunTime,
    ) -> impl Iterator<Item = &Use<'a>> {
        let planned = self.uses.get(&index).into_iter().flatten();
        planned.filter(move |held| held.meets(from, length))
    }

    /// Whether a job that takes such a part now is gone before room that is kept for others is
    /// needed.
    pub(super) fn leaves_reserved(
        &self,
        index: usize,
        part: Part,
        now: i64,
        length: ExpectedRunTime,
    ) -> bool {
        // Capacity that is free now stays free, unless a job with a reservation starts.
        self.own_spots.binary_search(&index).is_ok()
            || self.leaves_held(index, part)
                && self
                    .met(index, now, length)
                    .all(|held| self.fits_at(index, part, held.from))
    }

    /// Whether a job of this length could have such a part from then on.
    pub(super) fn is_free(
        &self,
        index: usize,
        part: Part,
        from: i64,
        length: ExpectedRunTime,
    ) -> bool {
        self.fits_at(index, part, from)
            && self
                .met(index, from, length)
                .all(|held| self.fits_at(index, part, held.from))
    }

    /// Whether there is room for such a part beside all that is held at a time.
    pub(super) fn fits_at(&self, index: usize, part: Part, at: i64) -> bool {
        let uses = self.uses_of(index);
        self.fits_beside_uses(
            index,
            part,
            uses.filter(|held| held.from <= at && at < held.until),
        )
    }

    pub(super) fn fits_beside_uses(
        &self,
        index: usize,
        part: Part,
        uses: impl Iterator<Item = Use<'a>>,
    ) -> bool {
        let mut held = uses.map(|held| held.part);
        if part.whole_node {
            return held.next().is_none();
        }
        let sum = held.fold(part, Part::and);
        let size = self
            .fleet_nodes
            .get(index)
            .map(|fleet_node| fleet_node.size);
        !sum.whole_node && size.is_some_and(|size| sum.is_within(size))
    }

    /// From when on there is room for such a part for so long; `None`: never.
    pub(super) fn free_from(
        &self,
        index: usize,
        part: Part,
        now: i64,
        length: ExpectedRunTime,
    ) -> Option<i64> {
        if self.is_free(index, part, now, length) {
            return Some(now);
        }
        let ends = self.uses_of(index).map(|held| held.until);
        // A node that is drained may come back, but no one knows when.
        let mut times: Vec<i64> = ends.filter(|end| *end > now && *end < NEVER).collect();
        times.sort_unstable();
        times.dedup();
        let mut times = times.into_iter();
        times.find(|from| self.is_free(index, part, *from, length))
    }
}

impl Use<'_> {
    /// Whether it starts while a job of this length may still run that starts at `from`.
    pub(super) fn meets(&self, from: i64, length: ExpectedRunTime) -> bool {
        let takes = match self.hold {
            Hold::Firm => length.at_most(),
            Hold::Estimated => length.longest,
            Hold::Claim => NEVER,
        };
        self.from > from && self.from < from.saturating_add(takes)
    }
}
