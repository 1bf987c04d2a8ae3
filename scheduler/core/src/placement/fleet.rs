//! What placement needs to know of the nodes of a cluster. It is kept as the state changes, an entry for each node that a command touched,
//! so that a plan reads neither nodes nor jobs anew.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use trainyard_proto::v1::Node;

use super::departures::Departures;
use super::length::Run;
use super::topology::{self, Domains};
use crate::capacity::{self, Holding, Part};
use crate::state::State;

/// The nodes of a cluster in order of name, whatever state they are in.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fleet {
    berths: Vec<Berth>,
    /// How many there are of each size.
    sizes: BTreeMap<Part, u32>,
    /// Where they are in the network, once a plan has asked.
    domains: OnceLock<Option<Domains>>,
    /// When what runs on them ends, once a plan has asked.
    departures: OnceLock<Departures>,
}

impl PartialEq for Fleet {
    fn eq(&self, other: &Self) -> bool {
        // All else follows from them.
        self.berths == other.berths && self.sizes == other.sizes
    }
}

/// A node as placement sees it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Berth {
    pub(crate) name: Arc<str>,
    /// Its place in the network, if somebody said.
    label: Arc<str>,
    /// All that it has.
    pub(crate) size: Part,
    /// What nobody holds.
    pub(crate) free: Part,
    /// Whether it takes work.
    pub(crate) serves: bool,
    /// Whether there are times in which it is kept for some.
    pub(crate) is_reserved: bool,
    pub(crate) held: Vec<Held>,
}

/// What an attempt holds of a node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Held {
    pub(crate) part: Part,
    pub(crate) run: Run,
}

impl Fleet {
    pub(crate) fn berths(&self) -> &[Berth] {
        &self.berths
    }

    /// Where the nodes are in the network; `None`: nobody said.
    pub(super) fn domains(&self) -> Option<&Domains> {
        let labels = || self.berths.iter().map(|berth| &*berth.label);
        let domains = self.domains.get_or_init(|| Domains::new(labels()));
        domains.as_ref()
    }

    /// When what runs on the nodes ends.
    pub(super) fn departures(&self) -> &Departures {
        self.departures
            .get_or_init(|| Departures::new(&self.berths))
    }

    /// The most of everything that one of the nodes has.
    pub(crate) fn largest(&self) -> Part {
        let sizes = self.sizes.keys().copied();
        sizes.fold(Part::default(), Part::greatest)
    }

    /// The place of a node, or where it would be.
    pub(super) fn place(&self, name: &str) -> Result<usize, usize> {
        // They mostly come in order.
        match self.berths.last() {
            Some(last) if *last.name < *name => Err(self.berths.len()),
            _ => self
                .berths
                .binary_search_by(|berth| (*berth.name).cmp(name)),
        }
    }

    fn put(&mut self, node: &Node, holdings: Option<&BTreeMap<String, Holding>>) {
        let held = holdings.into_iter().flat_map(BTreeMap::values);
        let label = topology::of(node);
        let berth = |name, label| Berth {
            name,
            label,
            size: capacity::size(node),
            free: capacity::free(node, holdings).left(),
            serves: capacity::is_ready(node),
            is_reserved: !node.reservations.is_empty(),
            held: held
                .map(|held| Held {
                    part: held.part,
                    run: held.run.clone(),
                })
                .collect(),
        };
        let place = self.place(&node.name);
        let (size, old) = match place {
            Ok(place) => {
                let Some(known) = self.berths.get_mut(place) else {
                    return;
                };
                let old = known.size;
                let label = if *known.label == *label {
                    Arc::clone(&known.label)
                } else {
                    self.domains = OnceLock::new();
                    label.into()
                };
                let new = berth(Arc::clone(&known.name), label);
                if let Some(departures) = self.departures.get_mut() {
                    departures.change(place, &known.held, &new.held);
                }
                *known = new;
                (known.size, Some(old))
            }
            Err(place) => {
                self.shift();
                let new = berth(node.name.as_str().into(), label.into());
                let size = new.size;
                self.berths.insert(place, new);
                (size, None)
            }
        };
        if old != Some(size) {
            *self.sizes.entry(size).or_default() += 1;
            self.forget(old);
        }
    }

    fn remove(&mut self, name: &str) {
        if let Ok(place) = self.place(name) {
            self.shift();
            let gone = self.berths.remove(place);
            self.forget(Some(gone.size));
        }
    }

    /// Nodes get other places.
    fn shift(&mut self) {
        self.domains = OnceLock::new();
        self.departures = OnceLock::new();
    }

    fn forget(&mut self, size: Option<Part>) {
        let Some(size) = size else {
            return;
        };
        if let Some(count) = self.sizes.get_mut(&size) {
            *count -= 1;
            if *count == 0 {
                self.sizes.remove(&size);
            }
        }
    }
}

impl State {
    /// Takes note of the nodes that have changed: to be called once a command has been applied.
    pub(crate) fn settle_fleets(&mut self) {
        for name in self.nodes.take_touched() {
            let node = self.nodes.get(&name);
            if node.is_some_and(|node| !node.reservations.is_empty()) {
                self.indexes.reserved.insert(name.clone());
            } else {
                self.indexes.reserved.remove(&name);
            }
            if node.is_some_and(|node| node.quarantine.is_some()) {
                self.indexes.quarantined.insert(name.clone());
            } else {
                self.indexes.quarantined.remove(&name);
            }
            let Some(node) = node.filter(|node| !node.cluster.is_empty()) else {
                continue;
            };
            if !self.indexes.fleets.contains_key(&node.cluster) {
                let fleet = Fleet::default();
                self.indexes.fleets.insert(node.cluster.clone(), fleet);
            }
            if let Some(fleet) = self.indexes.fleets.get_mut(&node.cluster) {
                fleet.put(node, self.indexes.holdings.get(&name));
            }
        }
    }

    /// Forgets all fleets and notes them anew.
    pub(super) fn note_nodes_anew(&mut self) {
        self.indexes.fleets.clear();
        self.indexes.reserved.clear();
        self.indexes.quarantined.clear();
        let names: Vec<String> = self.nodes.keys().cloned().collect();
        for name in names {
            self.nodes.touch(&name);
        }
        self.settle_fleets();
    }

    /// Takes a node out of the fleet of the cluster that it leaves.
    pub(crate) fn leave_fleet(&mut self, cluster: &str, node: &str) {
        if let Some(fleet) = self.indexes.fleets.get_mut(cluster) {
            fleet.remove(node);
            if fleet.berths.is_empty() {
                self.indexes.fleets.remove(cluster);
            }
        }
    }
}
