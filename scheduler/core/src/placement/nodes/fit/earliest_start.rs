//! Finds the nodes and the time of a reservation.

use std::collections::BTreeSet;

use trainyard_proto::v1::EstimateBasis;

use super::{FreeCapacity, Reservation, Use};
use crate::model::capacity::place;
use crate::placement::nodes::availability::NEVER;
use crate::placement::queue::order::Waiting;
use crate::state::index::fleet::FleetNode;

/// Times that are tried to find one at which all nodes of a gang are free.
const TRIES: usize = 64;

impl<'a> FreeCapacity<'a> {
    /// When all nodes of a job are expected to be free for it, and which; `None`: there are too few
    /// nodes. If it has reserved `nodes` already, it keeps them unless others are certain to be
    /// free earlier. `with_away`: whether nodes that do not answer may be chosen.
    pub(crate) fn reserve(
        &mut self,
        waits: &Waiting<'_>,
        now: i64,
        avoided: &[&str],
        nodes: &[String],
        with_away: bool,
    ) -> Option<Reservation<'a>> {
        let current = self.reserve_on(waits, now, avoided, nodes);
        let mut times = self.free_times(waits, avoided, now);
        if with_away && current.is_none() {
            for index in self.away.clone() {
                self.ask([index].into_iter());
                times.extend(self.times_of(&[index], waits, now).into_iter().flatten());
            }
        }
        if !avoided.is_empty() {
            let is_avoided = |node: &FleetNode| avoided.contains(&&*node.name);
            times.retain(|(_, index)| !self.fleet_nodes.get(*index).is_some_and(is_avoided));
        }
        let Some(current) = current else {
            return self.earliest(waits, times);
        };
        times.retain(|(time, index)| {
            *time < current.from && current.spots.binary_search(index).is_err()
        });
        self.ask(times.iter().map(|(_, index)| *index));
        times.retain(|(time, index)| {
            let mut before = self.uses_of(*index).filter(|held| held.until <= *time);
            before.all(|held| held.basis == EstimateBasis::Limit)
        });
        if times.is_empty() {
            return Some(current);
        }
        times.extend(self.times_of(&current.spots, waits, now)?);
        let moved = self
            .earliest(waits, times)
            .filter(|it| it.from < current.from);
        moved.or(Some(current))
    }

    /// A reservation that is certain to begin by `latest`, among the nodes that have room now and
    /// the `busy` ones.
    pub(crate) fn reserve_for_certain(
        &mut self,
        waits: &Waiting<'_>,
        (now, latest): (i64, i64),
        avoided: &[&str],
        busy: &BTreeSet<usize>,
    ) -> Option<Reservation<'a>> {
        let mut spots = busy.clone();
        spots.extend(self.fitting(waits.shape.part));
        spots.retain(|index| {
            let nodes = self.spots.get(*index).zip(self.fleet_node(*index));
            nodes.is_some_and(|(spot, node)| {
                spot.serves && !spot.is_closed && !avoided.contains(&&*node.name)
            })
        });
        self.ask(spots.iter().copied());
        let times = spots.into_iter().filter_map(|index| {
            let time = self.free_from(index, waits.shape.part, now, waits.length)?;
            // An estimate that ends earlier must not hide the limit that decides.
            let ends = self
                .uses_of(index)
                .filter(|held| held.basis == EstimateBasis::Limit);
            let mut times: Vec<i64> = ends.map(|held| held.until).chain([now]).collect();
            times.retain(|end| (time..=latest).contains(end));
            times.sort_unstable();
            let certain = times
                .into_iter()
                .find(|end| self.is_certain(index, waits, *end))?;
            Some((certain, index))
        });
        let found = self.earliest(waits, times.collect());
        found.filter(|found| found.from <= latest)
    }

    /// Whether the node has room for the job then, even if only jobs with a time limit have ended.
    fn is_certain(&self, index: usize, waits: &Waiting<'_>, at: i64) -> bool {
        let stays = |held: &Use<'_>| {
            held.from <= at && (at < held.until || held.basis != EstimateBasis::Limit)
        };
        self.fits_beside_uses(index, waits.shape.part, self.uses_of(index).filter(stays))
    }

    /// A reservation of exactly these nodes; `None`: they cannot take the job any more.
    pub(crate) fn reserve_on(
        &mut self,
        waits: &Waiting<'_>,
        now: i64,
        avoided: &[&str],
        nodes: &[String],
    ) -> Option<Reservation<'a>> {
        if usize::try_from(waits.shape.fewest) != Ok(nodes.len()) {
            return None;
        }
        let spots = nodes.iter().map(|name| {
            let index = self.fleet?.place(name).ok()?;
            let spot = self.spots.get(index)?;
            ((spot.serves || spot.is_away) && !spot.is_closed && !avoided.contains(&name.as_str()))
                .then_some(index)
        });
        let spots: Vec<usize> = spots.collect::<Option<_>>()?;
        self.look_ahead(now);
        self.ask(spots.iter().copied());
        let times = self.times_of(&spots, waits, now)?;
        self.earliest(waits, times)
    }

    /// Learns what runs on these nodes.
    pub(super) fn ask(&mut self, spots: impl Iterator<Item = usize>) {
        if let Some(ahead) = &mut self.ahead {
            spots.for_each(|index| ahead.ask(index));
        }
    }

    /// From when on each of these nodes could take its part of the job.
    fn times_of(
        &self,
        spots: &[usize],
        waits: &Waiting<'_>,
        now: i64,
    ) -> Option<Vec<(i64, usize)>> {
        let time = |index: usize| {
            let from = now.saturating_add(self.spots.get(index)?.is_away.into());
            self.free_from(index, waits.shape.part, from, waits.length)
        };
        spots
            .iter()
            .map(|index| Some((time(*index)?, *index)))
            .collect()
    }

    /// The earliest reservation among nodes that are free from these times on.
    fn earliest(
        &mut self,
        waits: &Waiting<'_>,
        mut times: Vec<(i64, usize)>,
    ) -> Option<Reservation<'a>> {
        let (shape, length) = (waits.shape, waits.length);
        let count = place(shape.fewest);
        for _ in 0..TRIES {
            times.sort_unstable();
            let nodes = times
                .iter()
                .filter_map(|(time, index)| Some((*time, self.fleet_node(*index)?)));
            let (from, _) = *shape.first_usable(nodes).get(count.checked_sub(1)?)?;
            // A node that was free before may be taken by then, since room is kept on it for
            // others.
            let mut late = false;
            for (time, index) in &mut times {
                let is_planned = self.spots.get(*index).is_some_and(|spot| spot.is_planned);
                if is_planned && *time < from && !self.is_free(*index, shape.part, from, length) {
                    *time = self
                        .free_from(*index, shape.part, from, length)
                        .unwrap_or(NEVER);
                    late = true;
                }
            }
            if !late {
                // Of those that are free, the ones that were busy longest: the others can serve
                // until then.
                times.retain(|(time, _)| *time <= from);
                let mut best = self.free_last(times.clone(), count);
                best.sort_unstable();
                let others = times
                    .iter()
                    .rev()
                    .map(|(_, index)| index)
                    .filter(|index| best.binary_search(index).is_err());
                let nodes = best
                    .iter()
                    .chain(others)
                    .filter_map(|index| Some((*index, self.fleet_node(*index)?)));
                let spots: Vec<usize> = shape
                    .first_usable(nodes)
                    .iter()
                    .map(|(index, _)| *index)
                    .collect();
                self.ask(spots.iter().copied());
                return Some(self.reservation(waits, from, spots));
            }
            times.retain(|(time, _)| *time < NEVER);
        }
        None
    }

    /// The last of the sorted `times`. Of those that are free at the same time, the ones that are
    /// closest to the others.
    fn free_last(&self, mut times: Vec<(i64, usize)>, count: usize) -> Vec<usize> {
        let mut last = times.split_off(times.len().saturating_sub(count));
        let places = |times: &[(i64, usize)]| times.iter().map(|(_, index)| *index).collect();
        let network = self.domains.filter(|_| count > 1);
        let (Some(domains), Some((first, _))) = (network, last.first().copied()) else {
            return places(&last);
        };
        let begin = times.partition_point(|(time, _)| *time < first);
        let mut equal = times.split_off(begin);
        if equal.is_empty() {
            return places(&last);
        }
        let later = last.split_off(last.partition_point(|(time, _)| *time == first));
        equal.append(&mut last);
        let mut chosen: Vec<usize> = places(&later);
        chosen.extend(domains.closest_to(&chosen, &places(&equal), count - later.len()));
        chosen
    }

    /// From when on nodes could take a part of the job: those that are free first, and enough for
    /// the job if there are so many.
    fn free_times(&mut self, waits: &Waiting<'_>, avoided: &[&str], now: i64) -> Vec<(i64, usize)> {
        let (part, length) = (waits.shape.part, waits.length);
        self.look_ahead(now);
        let Some(mut ahead) = self.ahead.take() else {
            return Vec::new();
        };
        // Of a node that is planned with, what runs does not tell enough.
        let is_open = |index: usize| {
            let spot = self.spots.get(index);
            spot.is_some_and(|spot| spot.serves && !spot.is_planned)
        };
        let room = || self.fitting(part).collect();
        let mut count = place(waits.shape.fewest).saturating_add(avoided.len());
        let mut times = loop {
            let times = ahead.free_first(part, count, is_open, room);
            let nodes = times
                .iter()
                .filter_map(|(_, index)| self.fleet_node(*index));
            if times.len() < count
                || waits
                    .shape
                    .fits_on(nodes.filter(|node| !avoided.contains(&&*node.name)))
            {
                break times;
            }
            count = times.len() * 4;
        };
        self.ahead = Some(ahead);
        let serves = |index: &&usize| self.spots.get(**index).is_some_and(|spot| spot.serves);
        let planned = self.uses.keys().filter(serves);
        times.extend(
            planned.filter_map(|index| Some((self.free_from(*index, part, now, length)?, *index))),
        );
        times
    }

    /// A reservation of these nodes from this time on.
    pub(crate) fn reservation(
        &self,
        waits: &Waiting<'_>,
        from: i64,
        mut spots: Vec<usize>,
    ) -> Reservation<'a> {
        spots.sort_unstable();
        let mut before: Vec<Use<'a>> = spots
            .iter()
            .flat_map(|index| self.uses_of(*index))
            .filter(|held| held.until <= from)
            .collect();
        before.sort_by_key(|held| (std::cmp::Reverse(held.until), held.job));
        let basis = before.iter().map(|held| held.basis).max();
        let mut last = before.iter().take_while(|held| held.until == from);
        let ends_by_limit = last.any(|held| held.basis == EstimateBasis::Limit);
        let names = before.iter().map(|held| held.job);
        let mut after: Vec<&'a str> = names.filter(|name| !name.is_empty()).collect();
        after.dedup();
        Reservation {
            from,
            basis: basis.unwrap_or(EstimateBasis::Limit),
            after,
            spots,
            ends_by_limit,
            length: waits.length,
            part: waits.shape.part,
        }
    }
}
