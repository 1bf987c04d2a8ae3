//! A node's state in one word, and GPU counts by state. Each state has its own symbol, so readers
//! need not distinguish colours.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{Node, NodeReservation, NodeState, PowerState};
use trainyard_shared::health::{self, Kind, Severity};

/// A node's displayed state, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Lost,
    Silent,
    Unusable,
    Drained,
    Reserved,
    Preparing,
    Leaving,
    Off,
    Busy,
    Idle,
}

impl Condition {
    pub(crate) fn of(node: &Node, now: &Timestamp) -> Self {
        if matches!(node.power_state(), PowerState::Off | PowerState::Stopping) {
            return Self::Off;
        }
        let problems = health::of_node(node, now);
        match problems.first().map(|worst| (worst.severity, worst.kind)) {
            Some((Severity::Error, Kind::Lost)) => return Self::Lost,
            Some((Severity::Error, Kind::Silent)) => return Self::Silent,
            Some((Severity::Error, _)) => return Self::Unusable,
            Some((_, Kind::Drained)) => return Self::Drained,
            _ => {}
        }
        if reservation(node, now).is_some() {
            return Self::Reserved;
        }
        if node.leaving || node.deletion_time.is_some() {
            return Self::Leaving;
        }
        match node.state() {
            NodeState::Ready if node.attempts.is_empty() => Self::Idle,
            NodeState::Ready => Self::Busy,
            _ => Self::Preparing,
        }
    }

    /// The label, which is also the CSS class.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Silent => "silent",
            Self::Unusable => "unusable",
            Self::Drained => "drained",
            Self::Reserved => "reserved",
            Self::Preparing => "preparing",
            Self::Leaving => "leaving",
            Self::Off => "off",
            Self::Busy => "busy",
            Self::Idle => "idle",
        }
    }

    /// Whether the node is out of order.
    pub(crate) fn is_bad(self) -> bool {
        matches!(self, Self::Lost | Self::Silent | Self::Unusable)
    }

    /// The state's symbol and label.
    pub(crate) fn badge(self) -> Html {
        html! { span class=(format!("state {}", self.word())) { (self.word()) } }
    }
}

/// Whether the node has an error or a warning.
pub(crate) fn needs_attention(node: &Node, now: &Timestamp) -> bool {
    let problems = health::of_node(node, now);
    problems.iter().any(|it| it.severity < Severity::Notice)
}

/// The reservation in force now.
pub(crate) fn reservation<'a>(node: &'a Node, now: &Timestamp) -> Option<&'a NodeReservation> {
    let is_past = |time: Timestamp| (time.seconds, time.nanos) <= (now.seconds, now.nanos);
    let mut reservations = node.reservations.iter();
    reservations
        .find(|it| is_past(health::effective_start(it)) && !it.end_time.is_some_and(is_past))
}

/// GPU counts by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Gpus {
    pub(crate) total: u64,
    pub(crate) used: u64,
    pub(crate) free: u64,
    /// Withheld by their nodes, or of nodes that are out of order.
    pub(crate) broken: u64,
    /// Neither free nor broken: drained, reserved, being prepared, switched off.
    pub(crate) away: u64,
}

impl Gpus {
    /// Adds a node's GPUs.
    pub(crate) fn add(&mut self, node: &Node, now: &Timestamp) {
        let total = node.inventory.as_ref().map_or(0, |it| it.gpus.len() as u64);
        let free = node.free_gpus.map_or(total, u64::from).min(total);
        let withheld = health::broken_gpus(node);
        self.total += total + withheld;
        self.broken += withheld;
        // Drained, excluded or occupied.
        let aside = (trainyard_shared::job::hardware::lacking_gpus(node).count() as u64)
            .saturating_sub(withheld);
        self.total += aside;
        self.away += aside;
        match Condition::of(node, now) {
            Condition::Lost | Condition::Silent => self.broken += total,
            condition => {
                self.used += total - free;
                match condition {
                    Condition::Unusable => self.broken += free,
                    Condition::Busy | Condition::Idle => self.free += free,
                    _ => self.away += free,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Gpu, Inventory};

    use super::*;

    fn node(state: NodeState, free: u32) -> Node {
        Node {
            inventory: Some(Inventory {
                gpus: vec![Gpu::default(); 4],
                ..Inventory::default()
            }),
            state: state.into(),
            free_gpus: Some(free),
            attempts: vec!["j#1".to_owned(); usize::from(free < 4)],
            ..Node::default()
        }
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    #[test]
    fn every_gpu_is_counted_once() {
        let mut drained = node(NodeState::Ready, 3);
        drained.reservations = vec![NodeReservation::default()];
        let mut gpus = Gpus::default();
        for node in [
            node(NodeState::Ready, 1),
            node(NodeState::Unusable, 2),
            node(NodeState::Lost, 2),
            drained,
        ] {
            gpus.add(&node, &at(5));
        }
        let expected = Gpus {
            total: 16,
            used: 3 + 2 + 1,
            free: 1,
            broken: 2 + 4,
            away: 3,
        };
        assert_eq!(gpus, expected);
    }

    #[test]
    fn a_reservation_counts_while_it_lasts() {
        let mut node = node(NodeState::Ready, 4);
        node.reservations = vec![NodeReservation {
            start_time: Some(at(10)),
            end_time: Some(at(20)),
            workspace: "workspaces/w".to_owned(),
            ..NodeReservation::default()
        }];
        for (time, condition) in [
            (9, Condition::Idle),
            (10, Condition::Reserved),
            (20, Condition::Idle),
        ] {
            assert_eq!(Condition::of(&node, &at(time)), condition, "{time}");
        }
    }
}
