//! Connections between agents and schedulers. As with TCP, messages arrive in order or not at all.
//!
//! A network partition silently stalls a connection until the partition is repaired. The other side
//! is notified when a process exits, but not when a machine goes down.

use std::collections::{BTreeMap, VecDeque};

use crate::clock::{MS, Nanos};
use crate::env::Env;
use crate::event::{Event, Frame};
use crate::place::Place;

/// One connection.
#[derive(Debug)]
pub(crate) struct Link {
    /// The GPU host, and the life of its agent.
    pub(crate) host: (usize, u64),
    /// The scheduler, and its life.
    pub(crate) member: (u64, u64),
    /// The scheduler that relays the connection.
    relay: Option<u64>,
    up: Lane,
    down: Lane,
}

#[derive(Debug, Default)]
struct Lane {
    frames: VecDeque<Frame>,
    /// Nothing arrives before.
    last: Nanos,
}

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    links: BTreeMap<u64, Link>,
    next: u64,
}

/// What comes out of a connection.
pub(crate) enum Arrival {
    /// Nothing now.
    Nothing,
    /// A message for the scheduler or, if not `up`, for the agent.
    Frame(Frame),
}

impl Env {
    /// Opens a connection.
    pub(crate) fn connect(
        &mut self,
        host: (usize, u64),
        member: (u64, u64),
        relay: Option<u64>,
    ) -> u64 {
        self.streams.next += 1;
        let link = Link {
            host,
            member,
            relay,
            up: Lane::default(),
            down: Lane::default(),
        };
        self.streams.links.insert(self.streams.next, link);
        self.streams.next
    }

    /// The connection, while it is there.
    pub(crate) fn link(&self, link: u64) -> Option<&Link> {
        self.streams.links.get(&link)
    }

    /// Puts a message into a connection.
    pub(crate) fn push(&mut self, link: u64, up: bool, frame: Frame) {
        let delay = self.delay();
        let at = self.now + delay;
        let Some(known) = self.streams.links.get_mut(&link) else {
            return;
        };
        let lane = if up { &mut known.up } else { &mut known.down };
        lane.last = lane.last.max(at);
        lane.frames.push_back(frame);
        let at = lane.last;
        self.at(at, Event::Stream { link, up });
    }

    /// Takes the message that arrives now.
    pub(crate) fn arrival(&mut self, link: u64, up: bool) -> Arrival {
        let Some(known) = self.streams.links.get(&link) else {
            return Arrival::Nothing;
        };
        let (host, member) = (Place::Host(known.host.0), Place::Member(known.member.0));
        let (from, to) = if up { (host, member) } else { (member, host) };
        let loss = self.conditions.loss;
        let is_open = match known.relay {
            Some(id) => {
                self.is_open(from, Place::Member(id)) && self.is_open(Place::Member(id), to)
            }
            None => self.is_open(from, to),
        };
        if !is_open || self.chance(loss) {
            // It is sent again.
            let delay = self.between(200 * MS, 400 * MS);
            self.after(delay, Event::Stream { link, up });
            return Arrival::Nothing;
        }
        let Some(known) = self.streams.links.get_mut(&link) else {
            return Arrival::Nothing;
        };
        let lane = if up { &mut known.up } else { &mut known.down };
        match lane.frames.pop_front() {
            Some(frame) => Arrival::Frame(frame),
            None => Arrival::Nothing,
        }
    }

    /// Forgets a connection.
    pub(crate) fn disconnect(&mut self, link: u64) {
        self.streams.links.remove(&link);
    }

    /// The process at one end has died: the other ends learn it.
    pub(crate) fn hang_up(&mut self, place: Place) {
        let ends: Vec<(u64, bool)> = self
            .streams
            .links
            .iter()
            .flat_map(|(link, known)| match place {
                Place::Member(id) if known.relay == Some(id) => vec![(*link, false), (*link, true)],
                Place::Member(id) if known.member.0 == id => vec![(*link, false)],
                Place::Host(index) if known.host.0 == index => vec![(*link, true)],
                _ => Vec::new(),
            })
            .collect();
        for (link, up) in ends {
            self.push(link, up, Frame::End(None));
        }
    }
}
