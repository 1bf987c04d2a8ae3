//! The data that placement needs about the nodes of a cluster. Each command updates the entries of
//! the nodes that it changed, so a plan does not read nodes or jobs again.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use trainyard_proto::v1::Node;

use crate::model::architecture::Architecture;
use crate::model::capacity::{self, Holding, Part};
use crate::model::gang::{Located, Location};
use crate::model::maps::decrement;
use crate::model::run_time::Run;
use crate::state::index::end_times::EndTimes;
use crate::state::index::topology::{self, Domains};

/// The nodes of a cluster in order of name, whatever state they are in.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fleet {
    fleet_nodes: Vec<FleetNode>,
    /// How many there are of each size.
    sizes: BTreeMap<Part, u32>,
    /// Where they are in the network, once a plan has asked.
    domains: OnceLock<Option<Domains>>,
    /// When what runs on them ends, once a plan has asked.
    end_times: OnceLock<EndTimes>,
}

impl PartialEq for Fleet {
    fn eq(&self, other: &Self) -> bool {
        // All else follows from them.
        self.fleet_nodes == other.fleet_nodes && self.sizes == other.sizes
    }
}

/// A node as placement sees it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FleetNode {
    pub(crate) name: Arc<str>,
    /// Its place in the network, if configured.
    label: Arc<str>,
    architecture: Architecture,
    /// All that it has.
    pub(crate) size: Part,
    /// The unallocated resources.
    pub(crate) free: Part,
    /// Whether it takes work.
    pub(crate) serves: bool,
    /// Whether there are times in which it is kept for some.
    pub(crate) is_reserved: bool,
    pub(crate) held: Vec<Held>,
}

impl<'a> Located<'a> for &'a FleetNode {
    fn location(self) -> Location<'a> {
        (self.architecture, &self.label)
    }
}

/// What an attempt holds of a node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Held {
    pub(crate) part: Part,
    pub(crate) charged_gpus: u32,
    pub(crate) run: Run,
}

impl Fleet {
    pub(crate) fn fleet_nodes(&self) -> &[FleetNode] {
        &self.fleet_nodes
    }

    /// Where the nodes are in the network; `None` if that is not configured.
    pub(crate) fn domains(&self) -> Option<&Domains> {
        let labels = || self.fleet_nodes.iter().map(|fleet_node| &*fleet_node.label);
        let domains = self.domains.get_or_init(|| Domains::new(labels()));
        domains.as_ref()
    }

    /// When what runs on the nodes ends.
    pub(crate) fn end_times(&self) -> &EndTimes {
        self.end_times
            .get_or_init(|| EndTimes::new(&self.fleet_nodes))
    }

    /// The most of everything that one of the nodes has.
    pub(crate) fn largest(&self) -> Part {
        let sizes = self.sizes.keys().copied();
        sizes.fold(Part::default(), Part::greatest)
    }

    /// The place of a node, or where it would be.
    pub(crate) fn place(&self, name: &str) -> Result<usize, usize> {
        // They mostly come in order.
        match self.fleet_nodes.last() {
            Some(last) if *last.name < *name => Err(self.fleet_nodes.len()),
            _ => self
                .fleet_nodes
                .binary_search_by(|fleet_node| (*fleet_node.name).cmp(name)),
        }
    }

    pub(crate) fn put(&mut self, node: &Node, holdings: Option<&BTreeMap<String, Holding>>) {
        let held = holdings.into_iter().flat_map(BTreeMap::values);
        let label = topology::label_of(node);
        let fleet_node = |name, label| FleetNode {
            name,
            label,
            architecture: Architecture::of(node),
            size: capacity::size(node),
            free: capacity::free(node, holdings).left(),
            serves: capacity::is_ready(node),
            is_reserved: !node.reservations.is_empty(),
            held: held
                .map(|held| Held {
                    part: held.part,
                    charged_gpus: held.charged_gpus,
                    run: held.run.clone(),
                })
                .collect(),
        };
        let place = self.place(&node.name);
        let (size, old) = match place {
            Ok(place) => {
                let Some(known) = self.fleet_nodes.get_mut(place) else {
                    return;
                };
                let old = known.size;
                let label = if *known.label == *label {
                    Arc::clone(&known.label)
                } else {
                    self.domains = OnceLock::new();
                    label.into()
                };
                let new = fleet_node(Arc::clone(&known.name), label);
                if let Some(end_times) = self.end_times.get_mut() {
                    end_times.change(place, &known.held, &new.held);
                }
                *known = new;
                (known.size, Some(old))
            }
            Err(place) => {
                self.shift();
                let new = fleet_node(node.name.as_str().into(), label.into());
                let size = new.size;
                self.fleet_nodes.insert(place, new);
                (size, None)
            }
        };
        if old != Some(size) {
            *self.sizes.entry(size).or_default() += 1;
            if let Some(old) = old {
                decrement(&mut self.sizes, &old);
            }
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        if let Ok(place) = self.place(name) {
            self.shift();
            let gone = self.fleet_nodes.remove(place);
            decrement(&mut self.sizes, &gone.size);
        }
    }

    /// Nodes get other places.
    fn shift(&mut self) {
        self.domains = OnceLock::new();
        self.end_times = OnceLock::new();
    }
}
