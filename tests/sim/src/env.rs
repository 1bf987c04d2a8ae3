//! What all parts of the simulated cluster share: the true time, the event queue, the random number
//! generator, the network and the witness.
//!
//! Parts communicate only through events. Every action must come from an event and all randomness
//! from [`Env::rng`], so that one seed always gives the same history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;

use crate::clock::{MS, Nanos};
use crate::conditions::Conditions;
use crate::event::Event;
use crate::group::Group;
use crate::place::Place;
use crate::streams::Streams;
use crate::witness::Witness;

/// Lines of the trace that are kept.
const TRACE_LINES: usize = 10_000;

/// Longest way through the network while it is slow.
const SLOWEST: Nanos = 400 * MS;

/// The simulated time, event queue, random numbers and network.
pub(crate) struct Env {
    /// True time since the history began.
    pub(crate) now: Nanos,
    /// The only source of chance.
    pub(crate) rng: Rng,
    /// What goes wrong.
    pub(crate) conditions: Conditions,
    /// Ways that are cut: from, to.
    pub(crate) cuts: BTreeSet<(Place, Place)>,
    /// Schedulers that take connections, with their lives.
    pub(crate) listening: BTreeMap<u64, u64>,
    /// Who belongs to the group.
    pub(crate) group: Group,
    /// What everybody has done.
    pub(crate) witness: Witness,
    /// Whether the faults are over.
    pub(crate) healed: bool,
    /// Hasty clients are in haste until then.
    pub(crate) haste_until: Nanos,
    /// The network is slow until then.
    pub(crate) slow_until: Nanos,
    pub(crate) streams: Streams,
    queue: BTreeMap<(Nanos, u64), Event>,
    sequence: u64,
    digest: u64,
    trace: Option<VecDeque<String>>,
}

impl Env {
    /// The beginning of a history.
    pub(crate) fn new(seed: u64, traced: bool) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut conditions = Conditions::draw(&mut rng);
        conditions.add_lease_features(seed);
        conditions.add_repairs(seed);
        // After a shutdown, a copy may take the node over. Its removal costs a whole lease, but
        // all faults of a patient history must be shorter.
        let is_exempt = conditions.patient && conditions.copies > 0;
        conditions.shutdowns = seed.is_multiple_of(4) && !is_exempt;
        conditions.abandons = seed.is_multiple_of(2);
        conditions.racks = seed % 13 < 3 && conditions.shared && conditions.hosts > 2;
        conditions.images = (13..15).contains(&(seed % 17)) && conditions.shared;
        conditions.sets = seed & crate::conditions::WITH_SETS != 0 && conditions.bad_host.is_none();
        conditions.trials = seed % 16 == 12 && conditions.bad_host.is_none();
        conditions.continues = seed % 19 == 18 && conditions.shared;
        let mut witness = Witness::default();
        witness.rebooted = (conditions.patient && !conditions.witnesses).then(BTreeSet::new);
        Env {
            now: 0,
            rng,
            group: Group::new(conditions.members),
            conditions,
            cuts: BTreeSet::new(),
            listening: BTreeMap::new(),
            witness,
            healed: false,
            haste_until: 0,
            slow_until: 0,
            streams: Streams::default(),
            queue: BTreeMap::new(),
            sequence: 0,
            digest: seed,
            trace: traced.then(VecDeque::new),
        }
    }

    /// Something happens after `delay`.
    pub(crate) fn after(&mut self, delay: Nanos, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Something happens at `time`, or now if that has passed.
    pub(crate) fn at(&mut self, time: Nanos, event: Event) {
        self.sequence += 1;
        self.queue
            .insert((time.max(self.now), self.sequence), event);
    }

    /// The next event; moves the time on.
    pub(crate) fn next(&mut self) -> Option<Event> {
        let ((time, sequence), event) = self.queue.pop_first()?;
        self.now = time;
        // The state of the generator stands for every decision so far.
        for part in [time, sequence, self.rng.get_seed()] {
            self.digest = (self.digest.rotate_left(5) ^ part).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
        Some(event)
    }

    /// A number that stands for the whole history so far.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Keeps a line for the case that this history fails. Costs nothing unless it is replayed.
    pub(crate) fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            if trace.len() == TRACE_LINES {
                trace.pop_front();
            }
            let (seconds, micros) = (self.now / 1_000_000_000, self.now / 1_000 % 1_000_000);
            trace.push_back(format!("{seconds:4}.{micros:06} {}", line()));
        }
    }

    /// The lines that were kept.
    pub(crate) fn trace(&self) -> Vec<String> {
        self.trace.iter().flatten().cloned().collect()
    }

    /// Whether clients are in haste.
    pub(crate) fn hastes(&self) -> bool {
        self.conditions.hasty && self.now < self.haste_until
    }

    /// True `per_mille` times in a thousand.
    pub(crate) fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.rng.u32(..1000) < per_mille
    }

    /// A length between two.
    pub(crate) fn between(&mut self, least: Nanos, most: Nanos) -> Nanos {
        self.rng.u64(least..=most.max(least))
    }

    /// Whether the way is open now.
    pub(crate) fn is_open(&self, from: Place, to: Place) -> bool {
        !self.cuts.contains(&(from, to))
    }

    /// How long a message takes that is sent now.
    pub(crate) fn delay(&mut self) -> Nanos {
        let (least, mut most) = self.conditions.delay;
        if self.now < self.slow_until {
            most = most.max(SLOWEST);
        }
        // Mostly near the least: a long tail reorders.
        match self.rng.u32(..8) {
            0 => self.between(least, most),
            _ => self.between(least, least + (most - least) / 8),
        }
    }

    /// Sends a message that may be lost; gives whether it is on its way.
    pub(crate) fn send(&mut self, from: Place, to: Place, event: Event) -> bool {
        let loss = self.conditions.loss;
        if !self.is_open(from, to) || self.chance(loss) {
            return false;
        }
        let delay = self.delay();
        self.after(delay, event);
        true
    }

    /// A scheduler from somebody's configuration.
    pub(crate) fn any_server(&mut self) -> u64 {
        let members = self.group.members();
        let chosen = self.rng.u64(1..=members.len() as u64);
        let mut members = members.into_iter().skip(chosen as usize - 1);
        members.next().unwrap_or(1)
    }

    /// A moment, for things that processes do.
    pub(crate) fn moment(&mut self) -> Nanos {
        self.between(MS / 20, 2 * MS)
    }

    /// A new UUID.
    pub(crate) fn uuid(&mut self) -> String {
        let (high, low) = (self.rng.u64(..), self.rng.u64(..));
        format!(
            "{:08x}-{:04x}-4{:03x}-8{:03x}-{:012x}",
            high >> 32,
            high >> 16 & 0xffff,
            high & 0xfff,
            low >> 48 & 0xfff,
            low & 0xffff_ffff_ffff
        )
    }
}
